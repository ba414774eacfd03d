//! Runs scripts while some node of the cluster has format 5, whose leaders cannot run procedures. Nothing else uses this module.
//!
//! A procedure runs here, on a [view](view::View) of the keys that it declares, and its changes are committed as one transaction if those
//! keys still have the versions that were read. Otherwise it runs again, so writers of its keys can starve it.

mod rounds;
mod view;

pub(super) use self::rounds::Rounds;
