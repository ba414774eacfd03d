//! Limits on a node's processor time and memory, through control groups of either version: many small machines on one.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Microseconds in which a group may use its part.
const PERIOD_US: u32 = 100_000;

/// Where version 2 is mounted, and the file that only it has.
const UNIFIED: &str = "/sys/fs/cgroup";
const CONTROLLERS: &str = "cgroup.controllers";

/// What can be limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    /// Processor time.
    Cpu,
    /// Memory, that of its files included.
    Memory,
}

impl Resource {
    /// The controller's name.
    const fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
        }
    }
}

/// A node's group. Whatever is in it shares the limits.
#[derive(Debug)]
pub struct Limits {
    /// Where each resource is limited: of version 2 the same place for all.
    groups: Vec<(Resource, PathBuf)>,
    unified: bool,
}

impl Limits {
    /// Makes a group in which these resources can be limited; none is yet. It takes root.
    pub fn new(name: &str, resources: &[Resource]) -> io::Result<Self> {
        let unified = Path::new(UNIFIED).join(CONTROLLERS).exists();
        let mut limits = Self {
            groups: Vec::new(),
            unified,
        };
        for resource in resources {
            let root = if unified {
                let wanted = format!("+{}", resource.name());
                fs::write(Path::new(UNIFIED).join("cgroup.subtree_control"), wanted)?;
                PathBuf::from(UNIFIED)
            } else {
                Path::new(UNIFIED).join(resource.name())
            };
            let group = root.join(name);
            if !limits.groups.iter().any(|(_, have)| *have == group) {
                fs::create_dir(&group)?;
            }
            limits.groups.push((*resource, group));
        }
        Ok(limits)
    }

    /// Lets the group use so much of a hundred of one core; `None`: as much as there is.
    pub fn cpu(&self, percent: Option<u32>) -> io::Result<()> {
        let quota_us = percent.map(|percent| PERIOD_US / 100 * percent);
        if self.unified {
            let quota = quota_us.map_or_else(|| "max".to_owned(), |quota_us| quota_us.to_string());
            return self.put(Resource::Cpu, "cpu.max", &format!("{quota} {PERIOD_US}"));
        }
        self.put(Resource::Cpu, "cpu.cfs_period_us", &PERIOD_US.to_string())?;
        let quota = quota_us.map_or_else(|| "-1".to_owned(), |quota_us| quota_us.to_string());
        self.put(Resource::Cpu, "cpu.cfs_quota_us", &quota)
    }

    /// Lets the group use so many bytes of memory; whoever asks for more when nothing can be taken back has the kernel kill one of its
    /// processes.
    pub fn memory(&self, bytes: u64) -> io::Result<()> {
        let file = if self.unified {
            "memory.max"
        } else {
            "memory.limit_in_bytes"
        };
        self.put(Resource::Memory, file, &bytes.to_string())
    }

    /// Puts a process into the group, with all its threads.
    pub fn hold(&self, pid: u32) -> io::Result<()> {
        for (_, group) in &self.groups {
            fs::write(group.join("cgroup.procs"), pid.to_string())?;
        }
        Ok(())
    }

    fn put(&self, resource: Resource, file: &str, text: &str) -> io::Result<()> {
        let group = self.groups.iter().find(|(of, _)| *of == resource);
        let (_, group) = group.ok_or_else(|| io::Error::other("the control group does not have this controller"))?;
        fs::write(group.join(file), text)
    }
}

impl Drop for Limits {
    fn drop(&mut self) {
        for (_, group) in &self.groups {
            // Refused while somebody is in it, which nobody can help here.
            let _ = fs::remove_dir(group);
        }
    }
}
