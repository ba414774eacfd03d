//! The core workloads of YCSB that need neither ordered scans nor a growing data set.

use super::{Class, Mix};

/// A named mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Preset {
    /// 50 % reads, 50 % writes
    YcsbA,
    /// 95 % reads, 5 % writes
    YcsbB,
    /// Only reads
    YcsbC,
    /// 50 % reads, 50 % read-modify-writes
    YcsbF,
}

impl Preset {
    /// The weights of gets and puts.
    pub const fn mix(self) -> Mix {
        let reads = match self {
            Self::YcsbA | Self::YcsbF => 50,
            Self::YcsbB => 95,
            Self::YcsbC => 100,
        };
        let mut mix = Mix::only(Class::Get);
        mix.weights[Class::Get.index()] = reads;
        mix.weights[Class::Put.index()] = 100 - reads;
        mix
    }
}
