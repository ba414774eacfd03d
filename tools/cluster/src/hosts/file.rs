//! The file of `--hosts`, which `example.toml` documents. A mistake is reported with its line, before any host is contacted.

use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;

/// The documented example.
pub(crate) const EXAMPLE: &str = include_str!("example.toml");
/// Most entries of each kind.
const MAX_HOSTS: usize = 256;

/// A file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {message}; `generation-cluster-load --print-hosts` prints an example")]
pub(crate) struct HostsError {
    path: String,
    message: String,
}

/// The way to one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Login {
    /// A program and its first arguments; never empty.
    pub(super) command: Vec<String>,
    pub(super) name: String,
    /// An absolute path.
    pub(super) directory: String,
    pub(super) timeout: Duration,
    /// The address of its nodes; `None` for a generator.
    pub(super) address: Option<IpAddr>,
    /// Line of its name in the file.
    pub(super) line: usize,
}

/// A checked file. The default has no hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostsFile {
    pub(crate) nodes: Vec<Login>,
    pub(crate) generators: Vec<Login>,
    pub(super) nft: Vec<String>,
}

impl Default for HostsFile {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            generators: Vec::new(),
            nft: vec!["nft".to_owned()],
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    command: Option<Spanned<Vec<String>>>,
    directory: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
    nft: Option<Spanned<Vec<String>>>,
    node: Vec<Entry>,
    generator: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: Spanned<String>,
    address: Option<Spanned<IpAddr>>,
    directory: Option<Spanned<String>>,
}

/// A cause, and the offset of the text that it is about.
struct Mistake(usize, String);

fn require(holds: bool, span: Range<usize>, message: &str) -> Result<(), Mistake> {
    if holds {
        Ok(())
    } else {
        Err(Mistake(span.start, message.to_owned()))
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

impl HostsFile {
    pub(crate) fn load(path: &Path) -> Result<Self, HostsError> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text)).map_err(|message| HostsError {
            path: path.display().to_string(),
            message,
        })
    }

    fn parse(text: &str) -> Result<Self, String> {
        Self::check(text).map_err(|Mistake(offset, cause)| format!("line {}: {cause}", line_of(text, offset)))
    }

    fn check(text: &str) -> Result<Self, Mistake> {
        let document: Document = toml::from_str(text).map_err(|error| {
            Mistake(
                error.span().unwrap_or_default().start,
                error.message().trim().replace('\n', " "),
            )
        })?;
        let command = words(document.command, &["ssh", "-T", "-o", "BatchMode=yes"])?;
        let nft = words(document.nft, &["nft"])?;
        let shared = directory(document.directory.as_ref(), "/var/tmp")?;
        let mut timeout = Duration::from_secs(30);
        if let Some(given) = document.timeout {
            timeout = humantime::parse_duration(given.get_ref()).unwrap_or_default();
            require(
                (5..=600).contains(&timeout.as_secs()),
                given.span(),
                "`timeout` must be \"5s\" to \"10m\"",
            )?;
        }
        check_addresses(&document.node)?;
        for entry in &document.generator {
            require(
                entry.address.is_none(),
                entry.name.span(),
                "a [[generator]] takes no `address`",
            )?;
        }
        let login = |(index, entry): (usize, &Entry)| {
            let name = entry.name.get_ref();
            let span = entry.name.span();
            require(
                index < MAX_HOSTS,
                span.clone(),
                &format!("there may be {MAX_HOSTS} hosts of each kind"),
            )?;
            // The command may take a name for an option, or pass it to a shell, as ssh does for a proxy.
            let is_plain = name
                .chars()
                .all(|letter| letter.is_alphanumeric() || "@.-_:/[]".contains(letter));
            require(
                is_plain && !name.is_empty() && !name.starts_with('-'),
                span.clone(),
                "`name` must consist of letters, digits and @.-_:/[], and not start with a dash; options belong in `command`",
            )?;
            Ok(Login {
                command: command.clone(),
                name: name.clone(),
                directory: directory(entry.directory.as_ref(), &shared)?,
                timeout,
                address: entry.address.as_ref().map(|address| *address.get_ref()),
                line: line_of(text, span.start),
            })
        };
        let logins = |entries: &[Entry]| {
            entries
                .iter()
                .enumerate()
                .map(login)
                .collect::<Result<Vec<_>, Mistake>>()
        };
        let nodes = logins(&document.node)?;
        let generators = logins(&document.generator)?;
        require(
            nodes.len() + generators.len() > 0,
            0..0,
            "there is no [[node]] and no [[generator]]",
        )?;
        Ok(Self { nodes, generators, nft })
    }
}

fn words(given: Option<Spanned<Vec<String>>>, default: &[&str]) -> Result<Vec<String>, Mistake> {
    let Some(given) = given else {
        return Ok(default.iter().map(|&word| word.to_owned()).collect());
    };
    let has_program = given.get_ref().first().is_some_and(|program| !program.is_empty());
    require(
        has_program,
        given.span(),
        &format!("expected a program and its arguments, such as {default:?}"),
    )?;
    Ok(given.into_inner())
}

fn directory(given: Option<&Spanned<String>>, default: &str) -> Result<String, Mistake> {
    let Some(given) = given else {
        return Ok(default.to_owned());
    };
    let path = given.get_ref();
    require(
        path.starts_with('/') && !path.contains(char::is_control),
        given.span(),
        "`directory` must be an absolute path without control characters; ~ and variables are not expanded",
    )?;
    Ok(path.clone())
}

fn check_addresses(nodes: &[Entry]) -> Result<(), Mistake> {
    let mut seen: Vec<IpAddr> = Vec::new();
    for entry in nodes {
        let missing = || {
            Mistake(
                entry.name.span().start,
                "a [[node]] needs `address`, its IP address".to_owned(),
            )
        };
        let given = entry.address.as_ref().ok_or_else(missing)?;
        let address = *given.get_ref();
        require(
            !address.is_unspecified() && !address.is_multicast(),
            given.span(),
            "`address` must be the host's own",
        )?;
        require(
            !seen.contains(&address),
            given.span(),
            "an earlier [[node]] has this address; list each host once",
        )?;
        let is_alike =
            |other: &IpAddr| (other.is_ipv4(), other.is_loopback()) == (address.is_ipv4(), address.is_loopback());
        require(
            seen.iter().all(is_alike),
            given.span(),
            "addresses must not mix IPv4 with IPv6, or loopback with others",
        )?;
        seen.push(address);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_shows_the_defaults_also_as_windows_saves_it() {
        let example = HostsFile::parse(EXAMPLE).unwrap();
        let (settings, hosts) = EXAMPLE.split_at(EXAMPLE.find("[[node]]").unwrap());
        assert_eq!(
            HostsFile::parse(&(settings.replace('\n', "\n#") + "\n" + hosts).replace("#\n[[", "[[")).unwrap(),
            example
        );
        assert_eq!(
            HostsFile::parse(&format!("\u{feff}{}", EXAMPLE.replace('\n', "\r\n"))).unwrap(),
            example
        );
        assert_eq!(example.nodes[2].directory, "/mnt/nvme");
    }

    #[test]
    fn a_mistake_gets_its_line_and_cause() {
        let second = |rest: &str| format!("[[node]]\nname = 'a'\naddress = '192.0.2.1'\n[[node]]\nname = 'b'\n{rest}");
        for (text, wanted) in [
            ("", "line 1: there is no [[node]]"),
            ("\n[[nodes]]", "line 2: unknown field `nodes`"),
            ("\ncommand = []", "line 2: expected a program"),
            ("\ntimeout = 'soon'", "line 2: `timeout` must be"),
            ("\ndirectory = '~/load'", "line 2: `directory` must be an absolute path"),
            ("[[generator]]\nname = '-v'", "line 2: `name` must"),
            ("[[generator]]\nname = 'a; b'", "line 2: `name` must"),
            (&second(""), "line 5: a [[node]] needs `address`"),
            (&second("address = 'b:22'"), "line 6: invalid IP address"),
            (&second("address = '0.0.0.0'"), "line 6: `address` must be"),
            (&second("address = '192.0.2.1'"), "line 6: an earlier [[node]]"),
            (&second("address = '127.0.0.1'"), "line 6: addresses must not mix"),
        ] {
            let message = HostsFile::parse(text).unwrap_err();
            assert!(message.starts_with(wanted), "{text}: {message}");
        }
    }
}
