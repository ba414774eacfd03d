//! What the machine must have before a node starts. Each check names its remedy.

mod cgroup;
pub mod shortage;

use std::io;

use bytesize::ByteSize;
use io_uring::opcode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::config::Config;

/// The least limit on locked memory that glommio starts with, whatever the number of cores and the process's capabilities.
const LOCKED_BYTES: u64 = 512 << 10;

/// Open files that a process needs to start, and more for each core: rings, event files, a socket and the first journal segments.
const FILES: u64 = 24;
const FILES_PER_CORE: u64 = 16;

/// The operations of the disk ring. glommio's own are all older than the last two, which came with Linux 5.11.
const OPERATIONS: [(u8, &str); 8] = [
    (opcode::Read::CODE, "READ"),
    (opcode::Write::CODE, "WRITE"),
    (opcode::Fsync::CODE, "FSYNC"),
    (opcode::Fallocate::CODE, "FALLOCATE"),
    (opcode::OpenAt::CODE, "OPENAT"),
    (opcode::Close::CODE, "CLOSE"),
    (opcode::RenameAt::CODE, "RENAMEAT"),
    (opcode::UnlinkAt::CODE, "UNLINKAT"),
];

/// Addresses that a shard reserves, with no memory behind them: some when it is empty, and a multiple of its budget when it is full.
const EMPTY_SHARD_ADDRESS_BYTES: u64 = 32 << 20;
const ADDRESSES_PER_BUDGET_BYTE: u64 = 16;

/// No more is required for a shard. One with a budget above 3 GiB reserves more, but only once it holds 512 MiB.
const MOST_SHARD_ADDRESS_BYTES: u64 = 9 << 30;

/// What the machine lacks.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    /// The kernel has no io_uring.
    #[error("this kernel has no io_uring (io_uring_setup: {0}); run Linux 5.11 or newer with CONFIG_IO_URING")]
    NoRing(io::Error),
    /// io_uring is forbidden.
    #[error(
        "io_uring is forbidden here ({0}); set the sysctl kernel.io_uring_disabled to 0, or allow io_uring_setup, \
         io_uring_enter and io_uring_register in the container's seccomp profile"
    )]
    RingForbidden(io::Error),
    /// io_uring fails for another reason.
    #[error("io_uring cannot be used: {0}")]
    Ring(io::Error),
    /// io_uring is too old.
    #[error("this kernel's io_uring lacks the operation {0}; run Linux 5.11 or newer")]
    Operation(&'static str),
    /// Too few files may be open.
    #[error(
        "{cores} cores need at least {need} open files, and this process may have {have}; raise it with `ulimit -n 65536`, \
         LimitNOFILE=65536 in the systemd unit or --ulimit nofile=65536 of the container"
    )]
    Files {
        /// Cores asked for.
        cores: u16,
        /// Files they need.
        need: u64,
        /// Files the limit allows.
        have: u64,
    },
    /// Too little memory may be locked.
    #[error(
        "io_uring needs {need} of locked memory, and this process may lock {have}; raise it with `ulimit -l {need_kib}`, \
         LimitMEMLOCK={need_bytes} in the systemd unit or --ulimit memlock={need_bytes} of the container. A \
         Kubernetes pod inherits the limit: set LimitMEMLOCK in the unit of the machine's container runtime",
        need = ByteSize::b(*.need_bytes).display().iec(),
        have = ByteSize::b(*.have_bytes).display().iec(),
        need_kib = .need_bytes >> 10,
    )]
    Locked {
        /// Bytes needed.
        need_bytes: u64,
        /// Bytes the limit allows.
        have_bytes: u64,
    },
    /// Too few addresses may be used.
    #[error(
        "{shards} shards may reserve {need} of virtual address space, but this process is limited to {have}; lift \
         the limit with `ulimit -v unlimited`, or LimitAS=infinity in the systemd unit, and limit memory with \
         `memory.budget` instead",
        need = ByteSize::b(*.need_bytes).display().iec(),
        have = ByteSize::b(*.have_bytes).display().iec(),
    )]
    Addresses {
        /// Shards configured.
        shards: u16,
        /// Bytes they reserve.
        need_bytes: u64,
        /// Bytes the limit allows.
        have_bytes: u64,
    },
    /// More cores than processors.
    #[error(
        "{cores} cores are configured and this process may run on {processors} processors; lower `cores`, or leave it out"
    )]
    Cores {
        /// Cores asked for.
        cores: u16,
        /// Processors there are.
        processors: u16,
    },
    /// A processor that is not there.
    #[error(
        "`cpus` names processor {cpu}, and this process may run on {allowed:?}; name some of those, or leave `cpus` out"
    )]
    Processor {
        /// The processor.
        cpu: usize,
        /// Those there are.
        allowed: Vec<usize>,
    },
    /// A limit whose budget the machine cannot hold.
    #[error(
        "this machine or control group has only {}; lower `memory.limit` to what it can spare",
        ByteSize::b(*.0).display().iec()
    )]
    Limit(u64),
    /// More memory than the machine has.
    #[error(
        "a memory budget of {} is configured and this machine or control group has {}; set `memory.limit` to what the node \
         may take instead of `memory.budget`, or give it more (MemoryMax in the systemd unit, or the container's limit)",
        ByteSize::b(*.budget_bytes).display().iec(),
        ByteSize::b(*.total_bytes).display().iec()
    )]
    Memory {
        /// The budget.
        budget_bytes: u64,
        /// What there is.
        total_bytes: u64,
    },
}

impl PreflightError {
    /// The configuration key that asks for too much, if one does.
    pub fn key(&self) -> Option<&'static str> {
        match self {
            Self::Cores { .. } => Some("cores"),
            Self::Processor { .. } => Some("cpus"),
            Self::Limit(_) => Some("memory.limit"),
            Self::Memory { .. } => Some("memory.budget"),
            Self::NoRing(_) | Self::RingForbidden(_) | Self::Ring(_) | Self::Operation(_) | Self::Locked { .. } => {
                Some("io_backend")
            }
            _ => None,
        }
    }
}

/// Checks all that can be checked without starting, apart from [`io_uring()`]. The port and the files are checked as they are opened.
pub fn check(config: &Config, cores: u16) -> Result<(), PreflightError> {
    let processors = cpus().len().clamp(1, 256) as u16;
    if config.pin && cores > processors {
        return Err(PreflightError::Cores { cores, processors });
    }
    let allowed = cpus();
    if let Some(&cpu) = config.cpus.iter().flatten().find(|cpu| !allowed.contains(cpu)) {
        return Err(PreflightError::Processor { cpu, allowed });
    }
    let budget_bytes = config.budget_bytes(cores);
    let total_bytes = memory_bytes();
    if budget_bytes > total_bytes && config.memory.budget.is_none() && config.memory.limit.is_some() {
        return Err(PreflightError::Limit(total_bytes));
    }
    if budget_bytes > total_bytes {
        return Err(PreflightError::Memory {
            budget_bytes,
            total_bytes,
        });
    }
    let shards = u64::from(config.shards);
    let need_bytes = EMPTY_SHARD_ADDRESS_BYTES * shards + ADDRESSES_PER_BUDGET_BYTE * budget_bytes;
    let need_bytes = need_bytes.min(MOST_SHARD_ADDRESS_BYTES * shards);
    if let Some(have_bytes) = getrlimit(Resource::As).current
        && have_bytes < need_bytes
    {
        return Err(PreflightError::Addresses {
            shards: config.shards,
            need_bytes,
            have_bytes,
        });
    }
    let need = FILES + FILES_PER_CORE * u64::from(cores);
    let have = raise_open_files();
    if have < need {
        return Err(PreflightError::Files { cores, need, have });
    }
    Ok(())
}

/// Checks that io_uring can be used.
pub fn io_uring() -> Result<(), PreflightError> {
    ring()?;
    let need_bytes = LOCKED_BYTES;
    let have_bytes = raise(Resource::Memlock);
    if have_bytes < need_bytes {
        return Err(PreflightError::Locked { need_bytes, have_bytes });
    }
    Ok(())
}

/// A warning if the kernel grants smaller socket buffers than `network.socket_buffer`, which it does without an error.
pub fn socket_warning(config: &Config) -> Option<String> {
    let wanted = config.network.socket_buffer.as_u64() as usize;
    let socket = socket2::Socket::new(socket2::Domain::for_address(config.listen), socket2::Type::DGRAM, None).ok()?;
    socket.set_recv_buffer_size(wanted).ok()?;
    socket.set_send_buffer_size(wanted).ok()?;
    // Linux reports twice what it granted, for its own bookkeeping.
    let granted = [
        ("rmem_max", socket.recv_buffer_size().ok()? / 2),
        ("wmem_max", socket.send_buffer_size().ok()? / 2),
    ];
    let short = granted.iter().filter(|(_, bytes)| *bytes + 1 < wanted);
    let least = short.clone().map(|(_, bytes)| *bytes).min()?;
    let sysctls: Vec<String> = short.map(|(name, _)| format!("net.core.{name}={wanted}")).collect();
    Some(format!(
        "the kernel caps socket buffers at {}, below `network.socket_buffer`, so bursts will lose packets; run \
         `sysctl -w {}` on the host",
        ByteSize::b(least as u64).display().iec(),
        sysctls.join(" ")
    ))
}

/// Raises this process's limit on open files as far as it may, and returns it. Each journal segment is an open file, and the usual soft
/// limit of 1,024 exists only for programs that use `select`.
pub fn raise_open_files() -> u64 {
    raise(Resource::Nofile)
}

/// Raises a soft limit to the hard one, and returns the result.
fn raise(resource: Resource) -> u64 {
    let Rlimit { maximum, .. } = getrlimit(resource);
    // If it is refused, the old limit stays.
    let _ = setrlimit(
        resource,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

/// The processors to pin `cores` cores to. Under a CPU quota there are none unless `cpus` names them: other containers share the
/// machine, and all would choose the same.
pub fn pinned(config: &Config, cores: u16) -> Option<Vec<usize>> {
    let unless_shared = || Some(cpus()).filter(|all| all.len().min(256) <= processors().into());
    let cpus = config.cpus.clone().or_else(unless_shared).filter(|_| config.pin)?;
    Some(cpus.into_iter().take(cores.into()).collect())
}

/// Processors this process may run on, by number.
pub fn cpus() -> Vec<usize> {
    match sched_getaffinity(None) {
        Ok(set) => (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect(),
        Err(_) => vec![0],
    }
}

/// How many processors this process can keep busy: those it may run on, or its control group's CPU quota, rounded down. At most 256,
/// because a core's number is one byte of its connection ids.
pub fn processors() -> u16 {
    let usable = std::thread::available_parallelism().map_or_else(|_| cpus().len(), usize::from);
    usable.clamp(1, 256) as u16
}

/// Makes a ring, and tries each of the three system calls on it.
fn ring() -> Result<(), PreflightError> {
    let failed = |error: io::Error| match error.raw_os_error() {
        Some(libc::ENOSYS) => PreflightError::NoRing(error),
        Some(libc::EPERM | libc::EACCES) => PreflightError::RingForbidden(error),
        _ => PreflightError::Ring(error),
    };
    let ring = io_uring::IoUring::new(1).map_err(failed)?;
    let mut probe = io_uring::Probe::new();
    match ring.submitter().register_probe(&mut probe) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Err(PreflightError::Operation("PROBE")),
        probed => probed.map_err(failed)?,
    }
    if let Some((_, name)) = OPERATIONS.iter().find(|(code, _)| !probe.is_supported(*code)) {
        return Err(PreflightError::Operation(name));
    }
    ring.submit().map(drop).map_err(failed)
}

/// Memory of the machine, or of the control group where that is less.
pub fn memory_bytes() -> u64 {
    machine_bytes().min(cgroup::memory_limit().unwrap_or(u64::MAX))
}

/// The memory that the process and the buffers of its sockets can take together before the kernel ends it.
pub fn memory_with_sockets_bytes() -> u64 {
    machine_bytes().min(cgroup::socket_memory_limit().unwrap_or(u64::MAX))
}

fn machine_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))
        .and_then(|rest| rest.split_whitespace().next())
        .and_then(|number| number.parse::<u64>().ok());
    kib.map_or(u64::MAX, |kib| kib << 10)
}
