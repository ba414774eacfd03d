mod balance;
mod cases;
mod memory;
mod settling;
pub(in crate::cluster) mod world;
