//! Encrypts, decrypts and verifies files as streams, with a few mebibytes of memory whatever their length.
//!
//! The `age` crate has a synchronous interface. So it reads from or writes to a buffer in memory, in *steps* that run on tokio's blocking
//! thread pool. Async code fills or drains the buffer between steps, so no step waits for the backup's destination.

use std::collections::VecDeque;
use std::io::{self, BufReader, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use age::stream::{StreamReader, StreamWriter};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::keys::{Identities, MAX_KEYS, Recipients};
use crate::Error;
use crate::destination::Chunks;
use crate::destination::common::{BATCH_LEN, blocking, corrupt};

/// Maximum number of plaintext bytes that one step encrypts or decrypts.
const STEP_LEN: usize = BATCH_LEN;

/// Bytes of ciphertext that are buffered before a step of decryption, unless the file ends sooner. A step must not empty the buffer,
/// because `age` would treat that as the end of the file.
const READ_AHEAD_LEN: usize = 2 * STEP_LEN;

// A step may also read the header, which has less than 2 KiB for each key, the tags, and one more of age's chunks of 64 KiB.
const _: () = assert!(STEP_LEN + MAX_KEYS * 2048 + (128 << 10) <= READ_AHEAD_LEN);

/// The length and the checksum of a file of ciphertext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest {
    bytes: u64,
    sha256: String,
}

/// Computes a [`Digest`].
pub(crate) struct Hasher {
    len_bytes: u64,
    context: Context,
}

impl Hasher {
    pub(crate) fn new() -> Self {
        Self {
            len_bytes: 0,
            context: Context::new(&SHA256),
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        self.len_bytes += bytes.len() as u64;
        self.context.update(bytes);
    }

    pub(crate) fn finish(self) -> Digest {
        Digest {
            bytes: self.len_bytes,
            sha256: BASE64_STANDARD.encode(self.context.finish()),
        }
    }
}

impl Digest {
    /// Passes `chunks` through, and ends with an error unless they have this digest. `part` names the file in error messages.
    pub(super) fn check(self, part: String, chunks: Chunks<'static>) -> Chunks<'static> {
        let start = (chunks, Hasher::new(), self, part);
        let checked = stream::try_unfold(start, |(mut chunks, mut hasher, expected, part)| async move {
            if let Some(chunk) = chunks.try_next().await? {
                hasher.add(&chunk);
                return Ok(Some((chunk, (chunks, hasher, expected, part))));
            }
            match hasher.finish() {
                found if found == expected => Ok(None),
                found if found.bytes == expected.bytes => {
                    Err(corrupt(part, "it does not match the manifest's checksum"))
                }
                Self { bytes, .. } => {
                    let problem = format!("it has {bytes} bytes, and the manifest lists {}", expected.bytes);
                    Err(corrupt(part, problem))
                }
            }
        });
        checked.boxed()
    }
}

/// A byte queue that is shared with `age`, which writes to it when encrypting and reads from it when decrypting.
#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<VecDeque<u8>>>);

impl Buffer {
    fn lock(&self) -> MutexGuard<'_, VecDeque<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn drain(&self) -> Bytes {
        Vec::from(std::mem::take(&mut *self.lock())).into()
    }
}

impl Read for Buffer {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.lock().read(into)
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Turns a file into an age file, in pieces of at most about a mebibyte. After an error of `plain`, the age file is left unfinished.
pub(crate) fn encrypt<'a>(plain: Chunks<'a>, recipients: &Recipients) -> Result<Chunks<'a>, Error> {
    let buffer = Buffer::default();
    let start = Some((plain, Bytes::new(), begin(buffer.clone(), recipients)?, buffer));
    let steps = stream::try_unfold(start, |state| async move {
        let Some((mut plain, mut rest, mut writer, buffer)) = state else {
            return Ok(None);
        };
        if rest.is_empty() {
            let Some(chunk) = plain.try_next().await? else {
                writer.finish().map_err(unencrypted)?;
                return Ok(Some((buffer.drain(), None)));
            };
            rest = chunk;
        }
        let piece = rest.split_to(rest.len().min(STEP_LEN));
        let writer = blocking(move || writer.write_all(&piece).map(|()| writer).map_err(unencrypted)).await?;
        Ok(Some((buffer.drain(), Some((plain, rest, writer, buffer)))))
    });
    Ok(steps.try_filter(|piece| std::future::ready(!piece.is_empty())).boxed())
}

/// Decrypts an age file. Each piece is authenticated before it is returned. `part` names the file in error messages.
pub(crate) async fn decrypt(
    part: String,
    encrypted: Chunks<'static>,
    identities: &Identities,
) -> Result<Chunks<'static>, Error> {
    let (mut encrypted, buffer) = (encrypted.fuse().boxed(), Buffer::default());
    read_ahead(&mut encrypted, &buffer).await?;
    let (input, identities) = (BufReader::new(buffer.clone()), identities.clone());
    let reader = blocking(move || Ok(open(input, &identities))).await?;
    let start = (encrypted, reader.ok_or_else(|| undecryptable(&part))?, buffer, part);
    let steps = stream::try_unfold(start, |(mut encrypted, mut reader, buffer, part)| async move {
        read_ahead(&mut encrypted, &buffer).await?;
        let step = blocking(move || {
            let mut piece = Vec::with_capacity(STEP_LEN);
            let read = reader.by_ref().take(STEP_LEN as u64).read_to_end(&mut piece);
            Ok(read.ok().map(|_| (Bytes::from(piece), reader)))
        });
        let (piece, reader) = step.await?.ok_or_else(|| undecryptable(&part))?;
        Ok((!piece.is_empty()).then_some((piece, (encrypted, reader, buffer, part))))
    });
    Ok(steps.boxed())
}

async fn read_ahead(encrypted: &mut Chunks<'static>, buffer: &Buffer) -> Result<(), Error> {
    while buffer.lock().len() < READ_AHEAD_LEN {
        let Some(chunk) = encrypted.try_next().await? else {
            break;
        };
        buffer.lock().extend(&chunk[..]);
    }
    Ok(())
}

/// [`encrypt`] for a file in memory.
pub(super) fn encrypt_bytes(plain: &[u8], recipients: &Recipients) -> Result<Vec<u8>, Error> {
    let mut writer = begin(Vec::new(), recipients)?;
    writer.write_all(plain).map_err(unencrypted)?;
    writer.finish().map_err(unencrypted)
}

/// [`decrypt`] for a file in memory. `None`: no identity fits, or the file is damaged.
pub(super) fn decrypt_bytes(encrypted: &[u8], identities: &Identities) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    open(encrypted, identities)?.read_to_end(&mut plain).ok()?;
    Some(plain)
}

fn begin<W: Write>(output: W, recipients: &Recipients) -> Result<StreamWriter<W>, Error> {
    let encryptor = recipients
        .encryptor()
        .expect("invariant: the keys were tried when they were read");
    encryptor.wrap_output(output).map_err(unencrypted)
}

fn open<R: io::BufRead>(input: R, identities: &Identities) -> Option<StreamReader<R>> {
    age::Decryptor::new_buffered(input)
        .ok()?
        .decrypt(identities.iter())
        .ok()
}

#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn unencrypted(error: io::Error) -> Error {
    Error::Unavailable(format!("cannot encrypt: {error}"))
}

pub(super) fn undecryptable(part: &str) -> Error {
    corrupt(part, "it has been changed since it was encrypted")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::generate_key;

    #[tokio::test]
    async fn files_that_end_at_and_beside_every_boundary_come_back_unless_they_are_cut() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let recipients = Recipients::read(&generate_key(&path).unwrap()).unwrap();
        let identities = Identities::read(&path).unwrap();
        let decrypted = async |encrypted: &[u8]| {
            let pieces: Vec<_> = encrypted.chunks(9_999).map(Bytes::copy_from_slice).map(Ok).collect();
            let plain = decrypt("file".into(), stream::iter(pieces).boxed(), &identities).await?;
            plain.map_ok(Vec::from).try_concat().await
        };
        for len in [0, 1, 64 << 10, STEP_LEN, READ_AHEAD_LEN + STEP_LEN / 4 + 1] {
            let plain: Bytes = (0..len).map(|at| (at % 251) as u8).collect();
            let pieces = encrypt(stream::iter([Ok(plain.clone())]).boxed(), &recipients).unwrap();
            let pieces: Vec<Bytes> = pieces.try_collect().await.unwrap();
            assert!(pieces.iter().all(|piece| piece.len() < STEP_LEN + (128 << 10)));
            let encrypted = pieces.concat();
            assert!(decrypted(&encrypted).await.unwrap() == plain, "{len}");
            // Without the last of age's chunks, and its tag.
            let cut = encrypted.len() - 16 - len.checked_sub(1).map_or(0, |last| last % (64 << 10) + 1);
            let result = decrypted(&encrypted[..cut]).await;
            assert!(matches!(result, Err(Error::Corrupt { .. })), "{len}");
        }
    }
}
