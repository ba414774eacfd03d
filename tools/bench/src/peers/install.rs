//! Where the programs of the peers are, and where those that are missing come from.

use std::path::PathBuf;

use super::PeerError;

/// The program of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Program {
    name: &'static str,
    source: Source,
}

/// The package that provides a program. conda-forge is preferred, because its releases are more recent than Debian's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    CondaForge(&'static str),
    Debian(&'static str),
}

impl Program {
    pub(super) const REDIS: Self = Self {
        name: "redis-server",
        source: Source::CondaForge("redis-server"),
    };
    pub(super) const VALKEY: Self = Self {
        name: "valkey-server",
        source: Source::CondaForge("valkey-server"),
    };
    pub(super) const MEMCACHED: Self = Self {
        name: "memcached",
        source: Source::Debian("memcached"),
    };
    pub(super) const ETCD: Self = Self {
        name: "etcd",
        source: Source::CondaForge("etcd"),
    };

    /// The program on the path, `/usr/sbin` and `/usr/local/sbin` included.
    pub(super) fn find(self) -> Option<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path)
            .chain(["/usr/sbin", "/usr/local/sbin"].map(PathBuf::from))
            .map(|directory| directory.join(self.name))
            .find(|candidate| candidate.is_file())
    }
}

/// The error for programs that are not installed, with a command that installs each.
pub(super) fn missing(programs: &[Program]) -> PeerError {
    let names: Vec<_> = programs.iter().map(|program| program.name).collect();
    let mut advice = vec!["Remove them from --peers, or install them:".to_owned()];
    advice.extend(programs.iter().map(|program| match program.source {
        Source::CondaForge(package) => format!("  micromamba create -c conda-forge {package} -n {package}"),
        Source::Debian(package) => format!("  sudo apt-get install {package}"),
    }));
    let is_conda = |program: &Program| matches!(program.source, Source::CondaForge(_));
    if programs.iter().any(is_conda) {
        advice.push(
            "Then add each environment's bin directory to PATH. Put Redis before Valkey, whose package also has a \
             redis-server."
                .to_owned(),
        );
    }
    PeerError::Missing {
        programs: names.join(", "),
        advice: advice.join("\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_missing_program_gets_its_install_command() {
        let text = missing(&[Program::REDIS, Program::VALKEY, Program::MEMCACHED, Program::ETCD]).to_string();
        assert!(
            text.starts_with("not installed: redis-server, valkey-server, memcached, etcd."),
            "{text}"
        );
        for command in [
            "micromamba create -c conda-forge redis-server -n redis-server",
            "micromamba create -c conda-forge valkey-server -n valkey-server",
            "micromamba create -c conda-forge etcd -n etcd",
            "sudo apt-get install memcached",
        ] {
            assert!(text.lines().any(|line| line.trim() == command), "{text}");
        }
        let text = missing(&[Program::VALKEY]).to_string();
        assert!(text.contains("PATH") && !text.contains("sudo apt-get"), "{text}");
        assert!(!missing(&[Program::MEMCACHED]).to_string().contains("PATH"));
    }
}
