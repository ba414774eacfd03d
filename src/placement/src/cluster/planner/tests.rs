mod balance;
mod cases;
mod cores;
mod memory;
mod rounds;
mod settling;
pub(in crate::cluster) mod world;
