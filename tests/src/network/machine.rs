//! Machines, as far as the network goes: each is a thread in a network namespace of its own, and whatever it starts is in there too.

use std::io;
use std::net::Ipv4Addr;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use nix::sched::{CloneFlags, unshare};
use tun_rs::{DeviceBuilder, SyncDevice};

/// What fits into an Ethernet frame.
const MTU: u16 = 1500;
/// All machines are in one network.
const PREFIX: u8 = 24;

type Job = Box<dyn FnOnce() + Send>;

/// A machine. Processes it has started die with it.
#[derive(Debug)]
pub struct Machine {
    addr: Ipv4Addr,
    jobs: mpsc::Sender<Job>,
}

impl Machine {
    /// One without a network of its own: it shares the loopback device.
    pub fn sharing(addr: Ipv4Addr) -> io::Result<Self> {
        let (jobs, given) = mpsc::channel::<Job>();
        thread::Builder::new()
            .name(format!("machine-{}", addr.octets()[3]))
            .spawn(move || given.into_iter().for_each(|job| job()))?;
        Ok(Self { addr, jobs })
    }

    /// One with a network of its own: its packets come out of the device that is returned, and whatever is put in there reaches it.
    pub fn isolated(addr: Ipv4Addr) -> io::Result<(Self, SyncDevice)> {
        let machine = Self::sharing(addr)?;
        let device = machine.run(move || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            DeviceBuilder::new().ipv4(addr, PREFIX, None).mtu(MTU).build_sync()
        })?;
        Ok((machine, device))
    }

    /// Its address.
    pub const fn addr(&self) -> Ipv4Addr {
        self.addr
    }

    /// Does something on this machine and waits for the outcome. Processes started by it live as long as the machine.
    ///
    /// # Panics
    /// When the work does.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, receiver) = mpsc::sync_channel(1);
        let job = Box::new(move || {
            // Whoever asked waits for it.
            let _ = sender.send(work());
        });
        let taken = self.jobs.send(job).is_ok();
        let outcome = receiver.recv().ok().filter(|_| taken);
        outcome.expect("nothing that runs on a machine panics")
    }

    /// Does something on this machine while others go on.
    pub fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        // A thread is where the one is that has started it.
        self.run(|| thread::spawn(work))
    }
}
