mod balance;
mod cases;
mod cores;
mod memory;
mod settling;
pub(in crate::cluster) mod world;
