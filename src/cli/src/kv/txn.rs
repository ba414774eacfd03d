//! `kv txn`: one transaction, given as the JSON document of the HTTP API.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use encoding_rs::UTF_8;
use generation_client::{Op, OpResult, Transaction};
use generation_engine::MAX_VALUE_BYTES;
use generation_http::{TransactionResults, parse_transaction};

use super::WriteOptions;
use super::output::{Output, Stop, escape};
use crate::connection::Connection;
use crate::{Exit, Failure};

/// The longest document: the largest transaction that a node can accept, in base64, with room to spare.
const MAX_DOCUMENT_BYTES: usize = 2 * MAX_VALUE_BYTES;

#[derive(Debug, clap::Args)]
#[command(after_help = r#"Example:
  generation kv txn - <<'END'
  {"compare": [{"key": "{shop}:order:7", "exists": false}],
   "then": [{"op": "incr", "key": "{shop}:stock", "by": -1, "min": 0},
            {"op": "put", "key": "{shop}:order:7", "value": "placed"}],
   "else": [{"op": "get", "key": "{shop}:order:7"}]}
  END

A comparison has `exists`, `version` or `value`. An operation is get, put, delete, incr or touch.
All keys must be in one slot: one key, or keys with the same {tag}. Prints key, tab, result for
each operation that ran. The exit code is 4 if a comparison did not hold."#)]
pub(super) struct Args {
    /// The transaction as JSON; `-` reads standard input.
    file: PathBuf,
    #[command(flatten)]
    write: WriteOptions,
}

pub(super) async fn run(args: &Args, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
    let transaction = args.read()?;
    let client = args.write.of(connection.connect_for_data().await?);
    let reply = client.transaction(&transaction).await;
    client.close().await;
    let reply = reply?;
    if json {
        out.json(&TransactionResults::new(&transaction, &reply))?;
    } else {
        for (op, result) in transaction.operations(reply.succeeded).iter().zip(&reply.results) {
            out.line(&format!("{}\t{}", escape(op.key()), describe(op, result)))?;
        }
        if !reply.succeeded {
            Failure::new(
                Exit::ConditionFailed,
                "a comparison does not hold, so `then` did not run",
            )
            .report(false);
        }
        if reply.values_omitted {
            Failure::new(
                Exit::Ok,
                "values are omitted: the first reply was lost, and too long to be kept",
            )
            .report(false);
        }
    }
    Ok(if reply.succeeded {
        Exit::Ok
    } else {
        Exit::ConditionFailed
    })
}

impl Args {
    fn read(&self) -> Result<Transaction, Failure> {
        let is_stdin = self.file.as_os_str() == "-";
        let name = if is_stdin {
            "standard input".into()
        } else {
            self.file.to_string_lossy()
        };
        let invalid = |error: &dyn std::fmt::Display| Failure::usage(format!("{name}: {error}"));
        let source: Box<dyn Read> = if is_stdin {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(&self.file).map_err(|error| invalid(&error))?)
        };
        let mut json = Vec::new();
        source
            .take(MAX_DOCUMENT_BYTES as u64 + 1)
            .read_to_end(&mut json)
            .map_err(|error| invalid(&error))?;
        if json.len() > MAX_DOCUMENT_BYTES {
            return Err(invalid(&format!(
                "longer than {MAX_DOCUMENT_BYTES} bytes; split the transaction"
            )));
        }
        parse(&json).map_err(|error| invalid(&error))
    }
}

/// Parses a document in UTF-8, or in the UTF-16 that a byte order mark announces, as PowerShell writes it.
fn parse(document: &[u8]) -> Result<Transaction, String> {
    let (json, encoding, is_malformed) = UTF_8.decode(document);
    if is_malformed {
        return Err(format!("it is not valid {}; save it as UTF-8", encoding.name()));
    }
    parse_transaction(json.as_bytes()).map_err(|error| error.to_string())
}

fn describe(op: &Op, result: &OpResult) -> String {
    match &result.value {
        Some(value) => escape(value),
        None if !result.found => "not found".to_owned(),
        None if op.is_incr() => result.counter.to_string(),
        None if result.version == 0 => "deleted".to_owned(),
        None => format!("version {}", result.version),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCUMENT: &str = "{\"then\": [\n{\"op\": \"get\", \"key\": \"müller🙂\"}\n]}\n";

    #[test]
    fn a_document_is_read_however_it_was_saved() {
        for line_end in ["\n", "\r\n", "\r"] {
            let text = DOCUMENT.replace('\n', line_end);
            let marked = format!("\u{feff}{text}");
            let utf16 = |unit: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            for file in [
                text.as_bytes(),
                marked.as_bytes(),
                &utf16(u16::to_le_bytes),
                &utf16(u16::to_be_bytes),
            ] {
                let transaction = parse(file).unwrap();
                assert_eq!(transaction.operations(true)[0].key(), "müller🙂".as_bytes());
            }
        }
    }

    #[test]
    fn invalid_text_is_refused_and_not_replaced() {
        let latin_1 = b"{\"then\": [{\"op\": \"get\", \"key\": \"m\xfcller\"}]}";
        assert!(parse(latin_1).unwrap_err().contains("not valid UTF-8"));
        assert!(parse(b"\xff\xfe\x00\xd8").unwrap_err().contains("not valid UTF-16LE"));
    }
}
