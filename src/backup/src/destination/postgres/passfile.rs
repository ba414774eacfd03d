//! The password file of libpq: lines of `host:port:database:user:password`, in which `*` matches anything and `\` escapes.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use generation_proto::text_file::without_byte_order_marks;

use super::settings::{Server, Settings, default_socket_directory};

/// How much of the file is read.
const MAX_LEN: u64 = 1 << 20;

/// The password of the first line that matches. It blocks. As in libpq, a file that cannot be used has no passwords.
pub(super) fn find(settings: &Settings, server: &Server) -> Option<Vec<u8>> {
    let path = settings.passfile.as_ref()?;
    let metadata = fs::metadata(path).ok()?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "the password file is ignored: it must be a plain file with mode 0600");
        return None;
    }
    let mut text = Vec::new();
    File::open(path).ok()?.take(MAX_LEN).read_to_end(&mut text).ok()?;
    let text = without_byte_order_marks(&text);

    let host = if server.host == default_socket_directory() {
        "localhost"
    } else {
        &server.host
    };
    let wanted = [host, &server.port.to_string(), &settings.dbname, &settings.user];
    let mut lines = text.split(|&byte| byte == b'\n').filter(|line| !line.starts_with(b"#"));
    lines.find_map(|line| {
        let mut rest = line.strip_suffix(b"\r").unwrap_or(line);
        for wanted in wanted {
            rest = match (rest.strip_prefix(b"*:"), split_field(rest)) {
                (Some(after), _) => after,
                (None, (field, Some(after))) if field == wanted.as_bytes() => after,
                _ => return None,
            };
        }
        Some(split_field(rest).0)
    })
}

/// The first field without its escapes, and what follows its colon, if it has one.
fn split_field(mut line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut field = Vec::new();
    loop {
        match line {
            [] => return (field, None),
            [b':', rest @ ..] => return (field, Some(rest)),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                field.push(*byte);
                line = rest;
            }
        }
    }
}
