//! Where a configuration comes from: defaults, then the file, then environment variables, then flags.
//!
//! Nothing here knows a particular key. Names come from the table in [`super::check`], and a value's type is whichever one the key accepts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use generation_client::secret::{HIDDEN, holds_key};
use toml::{Table, Value};

use super::{Config, ConfigError, DEFAULT, check};

/// What the names of the variables begin with.
const PREFIX: &str = "GENERATION_";

/// The longest configuration file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A configuration file, and the values that override it.
#[derive(Default)]
pub struct Sources {
    path: Option<PathBuf>,
    text: String,
    /// The file's values with the overrides.
    table: Table,
    /// The variable or flag that set each overridden key.
    origins: BTreeMap<String, String>,
}

impl Sources {
    /// Reads a file, and checks its keys and types.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let unreadable = |reason: String, missing| ConfigError::Unreadable {
            path: path.to_owned(),
            reason,
            missing,
        };
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .map_err(|error| unreadable(error.to_string(), error.kind() == std::io::ErrorKind::NotFound))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            let reason = format!("it is longer than the limit of {MAX_FILE_BYTES} bytes");
            return Err(unreadable(reason, false));
        }
        let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| unreadable("it is not UTF-8; save it in that encoding".to_owned(), false))?;
        Config::parse(path, &text)?;
        Ok(Self {
            path: Some(path.to_owned()),
            table: text.parse().map_err(|error| check::syntax_error(path, &text, &error))?,
            text,
            origins: BTreeMap::new(),
        })
    }

    /// The environment variable of a key: `memory.budget` has `GENERATION_MEMORY_BUDGET`.
    pub fn variable(key: &str) -> String {
        format!("{PREFIX}{}", key.replace('.', "_").to_ascii_uppercase())
    }

    /// The environment variables of all keys.
    pub fn variables() -> impl Iterator<Item = String> {
        check::dotted_keys().map(|key| Self::variable(&key))
    }

    /// Applies the variables that name keys; an empty one counts as unset. Returns a warning for each that looks like a misspelt key.
    /// Those are no errors, because Kubernetes and other commands set variables with the same prefix.
    pub fn apply_environment(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Vec<String>, ConfigError> {
        let keys: BTreeMap<String, String> = check::dotted_keys().map(|key| (Self::variable(&key), key)).collect();
        let mut warnings = Vec::new();
        for (name, value) in environment {
            let Some(name) = name
                .to_str()
                .filter(|name| name.starts_with(PREFIX) && !value.is_empty())
            else {
                continue;
            };
            if let Some(key) = keys.get(name) {
                let text = value.to_str().ok_or_else(|| overridden(name, key, "it is not UTF-8"))?;
                self.set(key, text, name)?;
            } else if let Some(meant) = keys.keys().find(|known| is_misspelling(name, known)) {
                warnings.push(format!("the variable {name} is ignored; did you mean {meant}?"));
            } else if let Some(meant) = keys.keys().find(|known| is_section_of(name, known)) {
                warnings.push(format!("the variable {name} is ignored; name a key, as in {meant}"));
            }
        }
        Ok(warnings)
    }

    /// Overrides `key` with `text`: a string without quotes, a TOML value, or the items of a list with commas between them. `origin` is the
    /// variable or flag, for messages.
    pub fn set(&mut self, key: &str, text: &str, origin: &str) -> Result<(), ConfigError> {
        if let Some(message) = check::unknown_dotted_key(key) {
            return Err(overridden(origin, key, &message));
        }
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let item = |item: &str| item.parse::<i64>().map_or_else(|_| item.into(), Value::Integer);
        let list = Value::Array(items.map(item).collect());
        let candidates = [Some(Value::from(text)), text.parse().ok(), Some(list)];
        let mut errors = Vec::new();
        for value in candidates.into_iter().flatten() {
            let mut alone = Table::new();
            insert(&mut alone, key, value.clone());
            match alone.try_into::<Config>() {
                Ok(_) => {
                    insert(&mut self.table, key, value);
                    self.origins.insert(key.to_owned(), origin.to_owned());
                    return Ok(());
                }
                Err(error) => errors.push(check::message(&error)),
            }
        }
        // The reading of the right type says the most.
        let telling = errors.iter().find(|error| !error.starts_with("invalid type"));
        Err(overridden(origin, key, telling.unwrap_or(&errors[0])))
    }

    /// The configuration. Relative paths start at the file's directory.
    pub fn config(&self) -> Result<Config, ConfigError> {
        self.refuse_keys_as_paths()?;
        let parsed = self.table.clone().try_into::<Config>();
        let mut config = parsed.map_err(|error| check::syntax_error(self.name(), "", &error))?;
        config.limits.is_max_value_set = self
            .table
            .get("limits")
            .is_some_and(|limits| limits.get("max_value").is_some());
        config.resolve(self.path.as_deref().and_then(Path::parent).unwrap_or(Path::new("")));
        Ok(config)
    }

    /// Errors and the log name the files of the configuration, so a key in place of a path must get no further.
    fn refuse_keys_as_paths(&self) -> Result<(), ConfigError> {
        let directory = self.path.as_deref().and_then(Path::parent).unwrap_or(Path::new(""));
        let names_file = |key: &String| {
            [".ca", ".certificate", ".key", "_file"]
                .iter()
                .any(|end| key.ends_with(end))
        };
        let is_key = |text: &str| holds_key(text) && !directory.join(text).exists();
        let mut files = check::dotted_keys().filter(names_file);
        match files.find(|key| get(&self.table, key).and_then(Value::as_str).is_some_and(is_key)) {
            Some(key) => {
                let message =
                    "a key or certificate was given in place of the path; write it to a file, and name the file";
                Err(overridden(&self.origin(&key).unwrap_or_default(), &key, message))
            }
            None => Ok(()),
        }
    }

    /// The file, or a word for its absence.
    pub fn name(&self) -> &Path {
        self.path.as_deref().unwrap_or(Path::new("environment"))
    }

    /// What set `key`: a variable, a flag, or `FILE:LINE`. `None` if it has its default.
    pub fn origin(&self, key: &str) -> Option<String> {
        let in_file = || {
            Some(format!(
                "{}:{}",
                self.name().display(),
                check::line_of_key(&self.text, key)?
            ))
        };
        self.origins.get(key).cloned().or_else(in_file)
    }

    /// Whether anything has set `key`.
    pub fn is_set(&self, key: &str) -> bool {
        get(&self.table, key).is_some()
    }

    /// Whether the file, if there is one, can be read again. A pipe cannot.
    pub fn is_rereadable(&self) -> bool {
        self.path.as_deref().is_none_or(Path::is_file)
    }

    /// The keys to which `other` gives another value. Another spelling of the same value is no change.
    pub fn changed_keys(&self, other: &Self) -> Vec<String> {
        let with_only = |sources: &Self, key: &str| {
            let mut alone = Self::default();
            if let Some(value) = get(&sources.table, key) {
                insert(&mut alone.table, key, value.clone());
            }
            alone.config()
        };
        check::dotted_keys()
            .chain(["databases".to_owned()])
            .filter(|key| with_only(self, key) != with_only(other, key))
            .collect()
    }

    /// A file with only the keys that were set, secrets included.
    pub fn to_file(&self) -> String {
        let set = check::dotted_keys().filter_map(|key| {
            let line = format!("{} = {}", split(&key).1, get(&self.table, &key)?);
            Some((key, line))
        });
        in_sections(set)
    }

    /// Every key with the value that applies, if it has one. Passwords are hidden.
    pub fn effective(&self) -> Vec<(String, Option<Value>)> {
        let mut defaults: Table = DEFAULT.parse().unwrap_or_default();
        if get(&self.table, "memory.limit").is_none() {
            insert(&mut defaults, "memory.budget", super::memory::DEFAULT_BUDGET.into());
        }
        let with_value = |key: String| {
            let value = get(&self.table, &key).or_else(|| get(&defaults, &key));
            let value = value.map(|value| without_secret(&key, value));
            (key, value)
        };
        check::dotted_keys().map(with_value).collect()
    }

    /// [`Sources::effective`] as a configuration file, whose comments say what set each key.
    pub fn effective_file(&self) -> String {
        in_sections(self.effective().into_iter().map(|(key, value)| {
            let name = split(&key).1;
            let line = match (value, self.origin(&key)) {
                (Some(value), Some(origin)) => format!("{name} = {value}  # {}", origin.escape_debug()),
                (Some(value), None) => format!("{name} = {value}"),
                (None, _) => format!("# {name} is not set"),
            };
            (key, line)
        }))
    }
}

fn overridden(origin: &str, key: &str, message: &str) -> ConfigError {
    ConfigError::Override {
        origin: origin.to_owned(),
        key: key.to_owned(),
        message: message.to_owned(),
    }
}

fn is_section_of(name: &str, known: &str) -> bool {
    known.strip_prefix(name).is_some_and(|rest| rest.starts_with('_'))
}

fn is_misspelling(name: &str, known: &str) -> bool {
    let edits = ((known.len() - PREFIX.len()) / 5).min(2);
    strsim::damerau_levenshtein(&name.to_ascii_uppercase(), known) <= edits
}

/// The section, which may be empty, and the name in it.
fn split(key: &str) -> (&str, &str) {
    key.split_once('.').unwrap_or(("", key))
}

fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    match split(key) {
        ("", name) => table.get(name),
        (section, name) => table.get(section)?.get(name),
    }
}

fn insert(table: &mut Table, key: &str, value: Value) {
    let (section, name) = split(key);
    let table = match section {
        "" => Some(table),
        _ => table
            .entry(section)
            .or_insert_with(|| Table::new().into())
            .as_table_mut(),
    };
    if let Some(table) = table {
        table.insert(name.to_owned(), value);
    }
}

/// Puts the lines of keys under the headers of their sections.
fn in_sections(lines: impl Iterator<Item = (String, String)>) -> String {
    let mut text = String::new();
    let mut current = String::new();
    for (key, line) in lines {
        let section = split(&key).0;
        if section != current {
            let _ = writeln!(text, "\n[{section}]");
            section.clone_into(&mut current);
        }
        let _ = writeln!(text, "{line}");
    }
    text
}

/// Hides credentials. An address that may hold some is hidden whole, because passwords can contain any delimiter.
fn without_secret(key: &str, value: &Value) -> Value {
    let Some(text) = value.as_str() else {
        return value.clone();
    };
    let is_secret_key = ["password", "secret", "token"].iter().any(|word| key.contains(word));
    match text.split_once("://") {
        _ if is_secret_key || holds_key(text) => HIDDEN.into(),
        Some((scheme, rest)) if rest.contains(['@', '=']) && !scheme.contains('=') => {
            format!("{scheme}://{HIDDEN}").into()
        }
        _ if text.contains("password") && text.contains('=') => HIDDEN.into(),
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_environment(variables: &[(&str, &str)]) -> Result<(Sources, Vec<String>), ConfigError> {
        let mut sources = Sources::default();
        let warnings = sources.apply_environment(variables.iter().map(|(name, value)| (name.into(), value.into())))?;
        Ok((sources, warnings))
    }

    #[test]
    fn every_documented_value_can_be_given_by_its_variable() {
        let is_setting = |line: &&str| line.split_once(" = ").is_some_and(|(key, _)| !key.contains(' '));
        let lines = DEFAULT.lines();
        let lines = lines.map(|line| line.strip_prefix("# ").filter(is_setting).unwrap_or(line));
        let all: Table = lines.collect::<Vec<_>>().join("\n").parse().unwrap();
        let environment: BTreeMap<OsString, OsString> = check::dotted_keys()
            .map(|key| {
                let value = get(&all, &key).unwrap();
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                (Sources::variable(&key).into(), text.into())
            })
            .collect();
        assert_eq!(
            environment.len(),
            check::dotted_keys().count(),
            "two keys share a variable"
        );
        let mut sources = Sources::default();
        assert_eq!(sources.apply_environment(environment).unwrap(), [""; 0]);
        let mut expected = all.try_into::<Config>().unwrap();
        assert_eq!(Config::parse(Path::new("x"), &sources.to_file()).unwrap(), expected);
        expected.limits.is_max_value_set = true;
        assert_eq!(sources.config().unwrap(), expected);
    }

    #[test]
    fn a_value_gets_the_type_of_its_key() {
        let (sources, warnings) = of_environment(&[
            ("GENERATION_CLUSTER_ZONE", "1"),
            ("GENERATION_CLUSTER_ID", "00000000000000000000000000000012"),
            ("GENERATION_GOSSIP_SEEDS", "a:1, [::1]:2"),
            ("GENERATION_CPUS", "3"),
            ("GENERATION_PIN", "false"),
            ("GENERATION_CORES", ""),
            ("GENERATION_MEMORY_BUGDET", "1GiB"),
            ("GENERATION_PORT", "udp://10.0.0.1:7400"),
            ("GENERATION_CONFIG", "client.toml"),
            ("GENERATION_BIN", "x"),
        ])
        .unwrap();
        let config = sources.config().unwrap();
        assert_eq!((config.cluster.zone.as_str(), config.cluster.id), ("1", Some(0x12)));
        assert_eq!(config.gossip.seeds, ["a:1", "[::1]:2"]);
        assert_eq!((config.cpus, config.pin, config.cores), (Some(vec![3]), false, None));
        assert!(matches!(&warnings[..], [only] if only.ends_with("GENERATION_MEMORY_BUDGET?")));
    }

    #[test]
    fn only_another_value_is_a_change() {
        let (old, _) = of_environment(&[("GENERATION_MEMORY_BUDGET", "1GiB"), ("GENERATION_CORES", "2")]).unwrap();
        let (new, _) = of_environment(&[
            ("GENERATION_MEMORY_BUDGET", "1024MiB"),
            ("GENERATION_PIN", "true"),
            ("GENERATION_BACKUP_KEEP", "3"),
        ])
        .unwrap();
        assert_eq!(old.changed_keys(&new), ["cores", "backup.keep"]);
        let listed = Sources {
            table: "[[databases]]\nnumber = 1".parse().unwrap(),
            ..Sources::default()
        };
        assert_eq!(Sources::default().changed_keys(&listed), ["databases"]);
    }

    #[test]
    fn a_variable_that_names_only_a_section_is_pointed_out() {
        let (_, warnings) = of_environment(&[("GENERATION_MEMORY", "1GiB")]).unwrap();
        assert!(matches!(&warnings[..], [only] if only.ends_with("as in GENERATION_MEMORY_BUDGET")));
    }

    #[test]
    fn a_bad_value_names_its_variable_and_its_key() {
        for (name, value, wanted) in [
            ("GENERATION_CORES", "70000", "GENERATION_CORES: cores: invalid value"),
            ("GENERATION_PIN", "yes", "expected a boolean"),
            ("GENERATION_LIMITS_DRAIN", "5", "limits.drain: `5` is not a duration"),
            ("GENERATION_MEMORY_POLICY", "fifo", "`lru`"),
        ] {
            let error = of_environment(&[(name, value)]).err().unwrap().to_string();
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[test]
    fn the_effective_file_shows_no_password() {
        for destination in [
            "postgres://me:hunter2@db/x",
            "postgres://db/x?password=hunter2",
            "host=db password = hunter2",
            "host=db password=hunter2://@",
        ] {
            let (sources, _) = of_environment(&[("GENERATION_BACKUP_DESTINATION", destination)]).unwrap();
            let printed = sources.effective_file();
            assert!(!printed.contains("hunter2") && printed.contains("# GENERATION_BACKUP_DESTINATION"));
        }
        let printed = Sources::default().effective_file();
        let mut default = Config::default();
        default.memory.budget = Some(bytesize::ByteSize::gib(1));
        assert_eq!(Config::parse(Path::new("x"), &printed).unwrap(), default);
    }
}
