//! The replies to administrators, and the failures that several modules share.

use bytes::Bytes;
use generation_proto::Status;
use generation_proto::cluster::Verb;

use super::group::WriteError;

/// The reply to an administrator: a body, or a status with a message.
pub(crate) type Answer = Result<Bytes, (Status, String)>;

pub(super) fn refused(message: impl Into<String>) -> (Status, String) {
    (Status::InvalidArgument, message.into())
}

pub(super) fn malformed(verb: Verb) -> (Status, String) {
    (Status::Malformed, format!("malformed body in {verb:?} request"))
}

pub(super) fn write_failure(error: WriteError) -> (Status, String) {
    let status = match error {
        WriteError::NotLeader => Status::NoQuorum,
        WriteError::InDoubt => Status::InDoubt,
        WriteError::TooLong => Status::InvalidArgument,
    };
    (status, error.to_string())
}
