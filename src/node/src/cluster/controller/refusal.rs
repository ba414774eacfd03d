//! The error of a request that the controller refuses.

use generation_proto::Status;

pub(super) fn refused(message: impl Into<String>) -> (Status, String) {
    (Status::InvalidArgument, message.into())
}
