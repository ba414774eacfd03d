//! Encrypts, decrypts and verifies files as streams, with a few mebibytes of memory whatever their length.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use age::{DecryptError, Decryptor, Encryptor};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures_util::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _, TryStreamExt as _, future, stream};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tokio_util::compat::TokioAsyncWriteCompatExt as _;
use tokio_util::io::ReaderStream;

use super::keys::{Identities, MAX_KEYS, Recipients};
use crate::Error;
use crate::destination::Chunks;
use crate::destination::common::{BATCH_LEN, corrupt};

/// The longest piece of ciphertext or plaintext that is returned, in bytes.
const PIECE_LEN: usize = BATCH_LEN;

/// The longest header of an age file, in bytes. Each key takes less than 2 KiB of it.
const MAX_HEADER_LEN: usize = 2 * MAX_KEYS * 2048;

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

/// Turns a file into an age file. After an error of `plain`, the age file is left unfinished.
pub(crate) fn encrypt<'a>(mut plain: Chunks<'a>, recipients: &Recipients) -> Chunks<'a> {
    let (input, output) = tokio::io::duplex(PIECE_LEN);
    let encryptor = encryptor(recipients);
    let writing = async move {
        let mut writer = encryptor
            .wrap_async_output(input.compat_write())
            .await
            .map_err(unencrypted)?;
        while let Some(chunk) = plain.try_next().await? {
            writer.write_all(&chunk).await.map_err(unencrypted)?;
        }
        writer.close().await.map_err(unencrypted)
    };
    let failure = stream::once(writing).filter_map(|written| future::ready(written.err().map(Err)));
    stream::select(
        failure,
        ReaderStream::with_capacity(output, PIECE_LEN).map_err(unencrypted),
    )
    .boxed()
}

/// Decrypts an age file. Each piece is authenticated before it is returned. `part` names the file in error messages.
pub(crate) async fn decrypt(
    part: String,
    encrypted: Chunks<'static>,
    identities: &Identities,
) -> Result<Chunks<'static>, Error> {
    // age keeps a header in memory until its end, which a damaged file may not have.
    let limit = Arc::new(AtomicUsize::new(MAX_HEADER_LEN));
    let input = limited(encrypted, Arc::clone(&limit)).map_err(io::Error::other);
    let decryptor = Decryptor::new_async_buffered(input.into_async_read()).await;
    limit.store(usize::MAX, Ordering::Relaxed);
    let reader = match decryptor.and_then(|decryptor| decryptor.decrypt_async(identities.iter())) {
        Ok(reader) => reader,
        Err(DecryptError::Io(error)) => return Err(read_failure(error, &part)),
        Err(_) => return Err(undecryptable(&part)),
    };
    let pieces = stream::try_unfold(reader, |mut reader| async move {
        let mut piece = Vec::with_capacity(PIECE_LEN);
        (&mut reader).take(PIECE_LEN as u64).read_to_end(&mut piece).await?;
        Ok((!piece.is_empty()).then_some((Bytes::from(piece), reader)))
    });
    Ok(pieces.map_err(move |error| read_failure(error, &part)).boxed())
}

/// Ends `chunks` once as many bytes have passed as `limit` has at that time.
fn limited(chunks: Chunks<'static>, limit: Arc<AtomicUsize>) -> Chunks<'static> {
    let mut passed_bytes = 0;
    let is_within = move |chunk: &Bytes| {
        let is_within = passed_bytes < limit.load(Ordering::Relaxed);
        passed_bytes += chunk.len();
        future::ok(is_within)
    };
    chunks.try_take_while(is_within).boxed()
}

/// Returns the destination's error if age has only passed that on. An error of age itself means that the file is damaged.
fn read_failure(error: io::Error, part: &str) -> Error {
    error.downcast().unwrap_or_else(|_| undecryptable(part))
}

/// [`encrypt`] for a file in memory.
pub(super) fn encrypt_bytes(plain: &[u8], recipients: &Recipients) -> Result<Vec<u8>, Error> {
    let mut writer = encryptor(recipients).wrap_output(Vec::new()).map_err(unencrypted)?;
    io::Write::write_all(&mut writer, plain).map_err(unencrypted)?;
    writer.finish().map_err(unencrypted)
}

/// [`decrypt`] for a file in memory. `None`: no identity fits, or the file is damaged.
pub(super) fn decrypt_bytes(encrypted: &[u8], identities: &Identities) -> Option<Vec<u8>> {
    let mut reader = Decryptor::new_buffered(encrypted)
        .ok()?
        .decrypt(identities.iter())
        .ok()?;
    let mut plain = Vec::new();
    io::Read::read_to_end(&mut reader, &mut plain).ok()?;
    Some(plain)
}

fn encryptor(recipients: &Recipients) -> Encryptor {
    recipients
        .encryptor()
        .expect("invariant: the keys were tried when they were read")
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

    fn keys() -> (Recipients, Identities) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let recipients = Recipients::read(&generate_key(&path).unwrap()).unwrap();
        (recipients, Identities::read(&path).unwrap())
    }

    #[tokio::test]
    async fn files_that_end_at_and_beside_every_boundary_come_back_unless_they_are_cut() {
        let (recipients, identities) = keys();
        let decrypted = async |encrypted: &[u8]| {
            let pieces: Vec<_> = encrypted.chunks(9_999).map(Bytes::copy_from_slice).map(Ok).collect();
            let plain = decrypt("file".into(), stream::iter(pieces).boxed(), &identities).await?;
            plain.map_ok(Vec::from).try_concat().await
        };
        for len in [0, 1, 64 << 10, PIECE_LEN, 2 * PIECE_LEN + PIECE_LEN / 4 + 1] {
            let plain: Bytes = (0..len).map(|at| (at % 251) as u8).collect();
            let pieces = encrypt(stream::iter([Ok(plain.clone())]).boxed(), &recipients);
            let pieces: Vec<Bytes> = pieces.try_collect().await.unwrap();
            assert!(pieces.iter().all(|piece| piece.len() <= PIECE_LEN));
            let encrypted = pieces.concat();
            assert!(decrypted(&encrypted).await.unwrap() == plain, "{len}");
            // Without the last of age's chunks, and its tag.
            let cut = encrypted.len() - 16 - len.checked_sub(1).map_or(0, |last| last % (64 << 10) + 1);
            let result = decrypted(&encrypted[..cut]).await;
            assert!(matches!(result, Err(Error::Corrupt { .. })), "{len}");
        }
    }

    #[tokio::test]
    async fn an_error_of_the_input_is_passed_on() {
        let (recipients, identities) = keys();
        let failing = |start: &[u8]| {
            let error = Error::Unavailable("gone".to_owned());
            stream::iter([Ok(Bytes::copy_from_slice(start)), Err(error)]).boxed()
        };
        let is_passed_on =
            |result: Result<Vec<Bytes>, Error>| matches!(result, Err(Error::Unavailable(text)) if text == "gone");
        assert!(is_passed_on(
            encrypt(failing(b"plain"), &recipients).try_collect().await
        ));
        let encrypted = encrypt_bytes(b"plain", &recipients).unwrap();
        // Within the header, and within the payload.
        for len in [30, encrypted.len() - 1] {
            let decrypted = async {
                decrypt("file".into(), failing(&encrypted[..len]), &identities)
                    .await?
                    .try_collect()
                    .await
            };
            assert!(is_passed_on(decrypted.await), "{len}");
        }
    }

    #[tokio::test]
    async fn a_file_of_zeros_is_not_read_to_its_end() {
        let zeros = stream::repeat_with(|| Ok(Bytes::from_static(&[0; 4096]))).take(256);
        let end = stream::iter([Err(Error::Unavailable("the end".to_owned()))]);
        let result = decrypt("file".into(), zeros.chain(end).boxed(), &keys().1).await;
        assert!(matches!(result, Err(Error::Corrupt { .. })));
    }
}
