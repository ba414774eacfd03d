//! The databases' settings as a client changes them. Restores and the command line share this.

mod change;

use generation_health::databases::{Listed, Report};

pub use self::change::{ChangeError, change, change_all, change_worker_keys, set_followed};
