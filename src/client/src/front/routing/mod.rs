//! Keeps the routes current: the cluster map, the placement of databases, announcements of leaders, and detours around a leader that the
//! client cannot reach. The [`background`] task does this between requests.

mod announcements;
mod background;
pub(super) mod detours;
mod lazy;
mod leaders;
mod maps;
pub(super) mod placement;
