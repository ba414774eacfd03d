//! A network with a fixed delay, for kernels without netem: one TUN device for each host, and a thread that passes
//! packets between them.
//!
//! A packet keeps its offload header, so a batch of TCP segments or UDP datagrams costs one read and one write, and
//! nobody computes a checksum. The kernel runs the receiver's network stack inside that write, so this work counts as
//! the relay's CPU time. Packets keep their order. Only IPv4 is passed on. The caller moves the devices to their hosts,
//! and adds the routes.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use tun_rs::{DeviceBuilder, SyncDevice, VIRTIO_NET_HDR_LEN};

/// Size of the largest batch that the kernel hands over, with its offload header.
const MAX_PACKET_BYTES: usize = VIRTIO_NET_HDR_LEN + 65_536;
/// Most packets in flight. Further ones wait in their device's queue.
const MAX_IN_FLIGHT: usize = 4_096;
/// Length of a device's queue. The kernel drops what does not fit.
const DEVICE_QUEUE_PACKETS: u32 = 4_096;
/// Most packets that are read from a device before those that are due are delivered.
const READ_BATCH: usize = 16;
/// Longest sleep, which bounds the time until a stop is noticed.
const MAX_SLEEP: Duration = Duration::from_millis(100);

/// A packet in flight.
#[derive(Debug, PartialEq, Eq)]
struct Packet {
    due: Instant,
    /// Index of the receiving host.
    host: usize,
    bytes: Vec<u8>,
}

/// The packets in flight, oldest first.
#[derive(Debug)]
struct DelayLine {
    hosts: Vec<Ipv4Addr>,
    delay: Duration,
    packets: VecDeque<Packet>,
}

impl DelayLine {
    fn room(&self) -> usize {
        MAX_IN_FLIGHT - self.packets.len()
    }

    /// Accepts a packet with its offload header. Drops one that is for none of the hosts.
    fn push(&mut self, bytes: &[u8], now: Instant) {
        let destination = destination(bytes);
        if let Some(host) = self.hosts.iter().position(|host| Some(*host) == destination) {
            self.packets.push_back(Packet {
                due: now + self.delay,
                host,
                bytes: bytes.to_vec(),
            });
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.packets.front().map(|packet| packet.due)
    }

    fn pop_due(&mut self, now: Instant) -> Option<Packet> {
        if self.next_due()? <= now {
            self.packets.pop_front()
        } else {
            None
        }
    }
}

/// Reads the destination of an IPv4 packet that follows an offload header.
fn destination(bytes: &[u8]) -> Option<Ipv4Addr> {
    let header: &[u8; 20] = bytes.get(VIRTIO_NET_HDR_LEN..)?.first_chunk()?;
    let [first, .., a, b, c, d] = *header;
    (first >> 4 == 4).then(|| Ipv4Addr::new(a, b, c, d))
}

/// The devices of all hosts, and the packets between them.
pub struct Relay {
    devices: Vec<SyncDevice>,
    line: DelayLine,
}

impl Relay {
    /// Creates the devices `relay-1`, `relay-2` and so on, one for each host. Each direction takes half of
    /// `round_trip`.
    ///
    /// # Errors
    /// Without `CAP_NET_ADMIN`, or if a name is taken.
    pub fn new(hosts: &[Ipv4Addr], round_trip: Duration) -> io::Result<Self> {
        let create = |number| {
            let builder = DeviceBuilder::new().name(format!("relay-{number}"));
            let device = builder.offload(true).tx_queue_len(DEVICE_QUEUE_PACKETS).build_sync()?;
            device.set_nonblocking(true)?;
            Ok(device)
        };
        Ok(Self {
            devices: (1..=hosts.len()).map(create).collect::<io::Result<_>>()?,
            line: DelayLine {
                hosts: hosts.to_vec(),
                delay: round_trip / 2,
                packets: VecDeque::new(),
            },
        })
    }

    /// Whether batches of UDP datagrams pass whole, as those of TCP always do. That needs Linux 6.2.
    pub fn batches_udp(&self) -> bool {
        self.devices.iter().all(|device| device.udp_gso())
    }

    /// Passes packets until `stop` is set.
    ///
    /// # Errors
    /// If a device was deleted, or refuses a packet although it is up.
    pub fn run(self, stop: &AtomicBool) -> io::Result<()> {
        let Self { devices, mut line } = self;
        // By default the kernel may wake a thread 50 µs late.
        rustix::thread::set_current_timer_slack(NonZeroU64::new(1))?;
        let mut polled: Vec<_> = devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        let mut buffer = vec![0; MAX_PACKET_BYTES];
        while !stop.load(Ordering::Relaxed) {
            let sleep = line.next_due().map_or(MAX_SLEEP, |due| {
                due.saturating_duration_since(Instant::now()).min(MAX_SLEEP)
            });
            let timeout = Timespec::try_from(sleep).map_err(io::Error::other)?;
            let watched = if line.room() > 0 { polled.len() } else { 0 };
            match poll(&mut polled[..watched], Some(&timeout)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for (device, state) in devices.iter().zip(&polled) {
                if !state.revents().is_empty() {
                    receive(device, &mut buffer, &mut line)?;
                }
            }
            let now = Instant::now();
            while let Some(packet) = line.pop_due(now) {
                match devices[packet.host].send(&packet.bytes) {
                    // Only a device that is down may lose a packet. Any other loss would distort a measurement
                    // unnoticed.
                    Err(error) if Errno::from_io_error(&error) != Some(Errno::IO) => return Err(error),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}

/// Moves a batch of packets from a device into the line.
fn receive(device: &SyncDevice, buffer: &mut [u8], line: &mut DelayLine) -> io::Result<()> {
    for _ in 0..READ_BATCH.min(line.room()) {
        match device.recv(buffer) {
            Ok(len) => line.push(&buffer[..len], Instant::now()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_micros(500);

    fn line() -> DelayLine {
        DelayLine {
            hosts: vec![Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)],
            delay: DELAY,
            packets: VecDeque::new(),
        }
    }

    /// An offload header, an IP header that starts with `first`, and a payload.
    fn packet(first: u8, to: u8) -> Vec<u8> {
        let parts: [&[u8]; 5] = [&[7; VIRTIO_NET_HDR_LEN], &[first], &[0; 15], &[192, 0, 2, to], b"data"];
        parts.concat()
    }

    #[test]
    fn packets_arrive_whole_and_in_order_after_the_delay() {
        let mut line = line();
        let start = Instant::now();
        let tick = Duration::from_nanos(1);
        line.push(&packet(0x45, 2), start);
        line.push(&packet(0x45, 1), start + tick * 2);
        assert_eq!(line.room(), MAX_IN_FLIGHT - 2);
        assert_eq!(line.pop_due(start + DELAY / 2), None);
        let first = line.pop_due(start + DELAY).unwrap();
        assert_eq!((first.host, first.bytes), (1, packet(0x45, 2)));
        assert_eq!(line.pop_due(start + DELAY + tick), None);
        assert_eq!(line.pop_due(start + DELAY + tick * 2).unwrap().host, 0);
        assert_eq!(line.next_due(), None);
    }

    #[test]
    fn packets_for_no_host_are_dropped() {
        let mut line = line();
        let unknown = packet(0x45, 3);
        let ipv6 = packet(0x60, 1);
        let short = &packet(0x45, 1)[..29];
        for bytes in [&unknown[..], &ipv6, short, &[]] {
            line.push(bytes, Instant::now());
        }
        assert_eq!(line.next_due(), None);
    }
}
