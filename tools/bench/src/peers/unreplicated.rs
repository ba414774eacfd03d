//! The peers of a cache: three nodes that share the keys, with one copy of each entry.

use std::net::SocketAddr;
use std::path::Path;

use super::{
    Control, Kind, PeerError, Server, certificates, directory, free_port, memcached_arguments, redis, supervised,
    tls_files, version,
};
use crate::target::memcached::MemcachedShards;
use crate::target::resp::RespConnector;

/// An address on loopback for each node.
fn free_addrs() -> Result<Vec<SocketAddr>, PeerError> {
    (0..redis::MASTERS)
        .map(|_| Ok(([127, 0, 0, 1], free_port()?).into()))
        .collect()
}

impl Server {
    /// Starts a cluster of three masters of Redis or Valkey, or three memcached servers of `memory_mib` each, all on `cpus`.
    pub fn start_unreplicated(kind: Kind, cpus: &[usize], memory_mib: u64) -> Result<Self, PeerError> {
        match kind {
            Kind::Redis | Kind::RedisTls | Kind::Valkey | Kind::ValkeyTls => {
                Self::start_masters(kind, &kind.find()?, cpus)
            }
            Kind::Memcached | Kind::MemcachedTls => Self::start_memcached_shards(kind, &kind.find()?, cpus, memory_mib),
            _ => Err(PeerError::Unable {
                name: kind.name().to_owned(),
                message: "is not a cache: remove it from --peers, or pass --scenario replicated".to_owned(),
            }),
        }
    }

    /// With TLS, the nodes keep a plaintext port, over which the cluster is formed. Clients are told the ports of their own kind.
    fn start_masters(kind: Kind, path: &Path, cpus: &[usize]) -> Result<Self, PeerError> {
        let directory = directory()?;
        let certificates = certificates(kind, directory.path())?;
        let plain = free_addrs()?;
        let for_clients = if certificates.is_some() {
            free_addrs()?
        } else {
            plain.clone()
        };
        let connector = RespConnector {
            addr: for_clients[0].to_string(),
            tls: tls_files(certificates.as_ref()),
            cluster: true,
        };
        let name = format!("{}-{}", kind.name(), for_clients.len());
        let mut server = Self::new(
            &name,
            version(path),
            "memory of one node, without replicas (no RDB, no AOF)".to_owned(),
            Box::new(connector),
            Control::Redis,
            directory,
        );
        let mut members = Vec::new();
        for (index, (plain, for_clients)) in plain.into_iter().zip(for_clients).enumerate() {
            let own = server.directory.path().join(format!("node{index}"));
            let bus = free_port()?;
            std::fs::create_dir(&own).map_err(PeerError::system(own.display().to_string()))?;
            let mut command = supervised(path, cpus);
            redis::arguments(&mut command, &own, plain.port(), None);
            if let Some(certificates) = &certificates {
                redis::tls_arguments(&mut command, for_clients.port(), certificates);
            }
            redis::cluster_arguments(&mut command, bus);
            server.spawn(command, for_clients)?;
            members.push((plain, bus));
        }
        server.explain(redis::form_cluster(&name, &members))?;
        server.wait_until_ready()?;
        Ok(server)
    }

    fn start_memcached_shards(kind: Kind, path: &Path, cpus: &[usize], memory_mib: u64) -> Result<Self, PeerError> {
        let directory = directory()?;
        let certificates = certificates(kind, directory.path())?;
        let addrs = free_addrs()?;
        let connector = MemcachedShards {
            addrs: addrs.iter().map(ToString::to_string).collect(),
            tls: tls_files(certificates.as_ref()),
        };
        let mut server = Self::new(
            &format!("{}-{}", kind.name(), addrs.len()),
            version(path),
            "memory of one node, without replicas".to_owned(),
            Box::new(connector),
            Control::Memcached,
            directory,
        );
        for addr in addrs {
            let mut command = supervised(path, cpus);
            memcached_arguments(&mut command, addr.port(), 1, memory_mib, certificates.as_ref());
            server.spawn(command, addr)?;
        }
        server.wait_until_ready()?;
        Ok(server)
    }
}
