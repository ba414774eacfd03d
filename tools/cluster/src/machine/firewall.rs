//! Drops packets between two nodes, with a table of nftables that belongs to this run.
//!
//! The rules match the addresses and UDP ports of both nodes, so no other traffic is affected. They drop on input, because a drop on
//! output would return an error to the sender.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use generation_cluster_load::LoadError;
use serde::{Deserialize, Serialize};

use crate::cleanup::Cleanup;

/// Packets to drop.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// The command that runs `nft`.
    pub(crate) nft: Vec<String>,
    /// Pairs of sockets. Both directions are affected.
    pub(crate) between: Vec<[SocketAddr; 2]>,
    /// Percentage of the packets.
    pub(crate) percent: u32,
}

impl Loss {
    /// Checks that the kernel would accept the rules, without adding them.
    pub(super) fn check(&self) -> Result<(), LoadError> {
        self.run(&["--check", &self.rules()]).map(drop)
    }

    fn rules(&self) -> String {
        let table = table();
        let mut text = format!("add table {table}; add chain {table} links {{ type filter hook input priority -10; }}");
        for [from, to] in self
            .between
            .iter()
            .flat_map(|&[one, other]| [[one, other], [other, one]])
        {
            let ip = if from.is_ipv4() { "ip" } else { "ip6" };
            let _ = write!(
                text,
                "; add rule {table} links {ip} saddr {} {ip} daddr {} udp sport {} udp dport {} numgen random mod 100 <= {} counter drop",
                from.ip(),
                to.ip(),
                from.port(),
                to.port(),
                self.percent.saturating_sub(1)
            );
        }
        text
    }

    fn run(&self, arguments: &[&str]) -> Result<String, LoadError> {
        let failed = |cause: &str| LoadError::Program(format!("{}: {cause}", self.nft.join(" ")));
        let (program, first) = self.nft.split_first().ok_or_else(|| failed("the command is empty"))?;
        let output = Command::new(program)
            .args(first)
            .args(arguments)
            .stdin(Stdio::null())
            .output();
        let output = output.map_err(|error| failed(&error.to_string()))?;
        if !output.status.success() {
            return Err(failed(
                String::from_utf8_lossy(&output.stderr)
                    .lines()
                    .next()
                    .unwrap_or("it failed"),
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn table() -> String {
    format!("inet generation_load_{}", std::process::id())
}

/// Rules that are in force until this is dropped or the process ends.
pub(super) struct Firewall {
    loss: Loss,
    _removal: Cleanup,
}

impl Firewall {
    pub(super) fn add(loss: Loss) -> Result<Self, LoadError> {
        let removal = Cleanup::new(loss.nft.iter().chain([&format!("delete table {}", table())]))?;
        loss.run(&[&loss.rules()])?;
        Ok(Self {
            loss,
            _removal: removal,
        })
    }

    /// Removes the rules, and returns the number of packets that they dropped.
    pub(super) fn remove(self) -> Result<u64, LoadError> {
        let listed = self.loss.run(&[&format!("list table {}", table())])?;
        self.loss.run(&[&format!("delete table {}", table())])?;
        let counters = listed.split("counter packets ").skip(1);
        Ok(counters
            .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
            .sum())
    }
}
