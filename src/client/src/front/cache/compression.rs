//! A codec that compresses the bytes of another with zstd.
//!
//! ```text
//! compressed    0xff "GZ1", then a zstd frame without its magic number
//! uncompressed  the inner codec's bytes
//! ```
//! The frame has the decoded length and the id of its dictionary. A damaged copy of a dictionary has the same id, so such a frame also has a
//! checksum of the decoded bytes. The marker replaces zstd's own magic number, because an uncompressed value may itself be a zstd frame.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zstd::zstd_safe::{self, CCtx, CDict, CParameter, DCtx, DDict, ResetDirective};

use super::codec::{Codec, CodecError};

const MARKER: &[u8] = b"\xffGZ1";
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";

/// Higher levels cost much more time, and gain little for values of a few kilobytes.
const LEVEL: i32 = 1;
const DEFAULT_MAX_DECODED_BYTES: usize = 16 << 20;

thread_local! {
    /// Creating a context takes longer than compressing a small value.
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// Why a dictionary could not be made, or a value could not be compressed or decompressed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ZstdError {
    /// The bytes are not a dictionary.
    #[error("the bytes are not a trained zstd dictionary: make one with `Cache::train_dictionary` or `zstd --train`")]
    NotADictionary,
    /// The samples do not suffice for a dictionary.
    #[error("no dictionary can be trained from {samples} values ({reason}): use a few hundred typical ones")]
    Training {
        /// The number of values.
        samples: usize,
        /// The message of zstd.
        reason: String,
    },
    /// The value needs the dictionary with this id.
    #[error("the value was compressed with the unknown dictionary {0}: add it with `Zstd::other_dictionary`")]
    UnknownDictionary(u32),
    /// The value exceeds this limit in bytes.
    #[error("the value is longer than {0} bytes when it is decompressed: raise `Zstd::max_decoded_bytes`")]
    TooLong(usize),
    /// zstd has refused the data, with this message.
    #[error("zstd cannot process the value: {0}")]
    Invalid(&'static str),
}

fn invalid(code: usize) -> ZstdError {
    ZstdError::Invalid(zstd_safe::get_error_name(code))
}

/// What typical values have in common. Small values hardly shrink without it. It is cheap to clone.
#[derive(Clone)]
pub struct Dictionary(Arc<Prepared>);

struct Prepared {
    id: u32,
    bytes: Bytes,
    compression: CDict<'static>,
    decompression: DDict<'static>,
}

impl Dictionary {
    /// Reads the bytes of [`Dictionary::as_bytes`], or a file of `zstd --train`.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, ZstdError> {
        let bytes = bytes.into();
        let prepare = || {
            Some(Prepared {
                // Without an id, a value would not show which dictionary it needs.
                id: zstd_safe::get_dict_id_from_dict(&bytes)?.get(),
                compression: CDict::try_create(&bytes, LEVEL)?,
                decompression: DDict::try_create(&bytes)?,
                bytes: bytes.clone(),
            })
        };
        Ok(Self(Arc::new(prepare().ok_or(ZstdError::NotADictionary)?)))
    }

    /// Trains a dictionary of at most `max_bytes` from encoded values. That can take seconds.
    pub fn train(samples: &[impl AsRef<[u8]>], max_bytes: usize) -> Result<Self, ZstdError> {
        let total_bytes = samples.iter().map(|sample| sample.as_ref().len()).sum();
        let trained = zstd::dict::from_samples(samples, max_bytes.min(total_bytes));
        Self::new(trained.map_err(|error| ZstdError::Training {
            samples: samples.len(),
            reason: error.to_string(),
        })?)
    }

    /// The bytes to keep, and to give to all programs that share the cache. They contain parts of the values that it was trained from.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dictionary")
            .field("id", &self.0.id)
            .finish_non_exhaustive()
    }
}

/// Compresses the bytes of another codec. It needs the feature `zstd`.
///
/// It also reads uncompressed values, and stores a value uncompressed if that is not longer.
#[derive(Debug, Clone)]
#[must_use]
pub struct Zstd<C> {
    inner: C,
    dictionary: Option<Dictionary>,
    other_dictionaries: Vec<Dictionary>,
    max_decoded_bytes: usize,
}

impl<C: Default> Default for Zstd<C> {
    fn default() -> Self {
        Self::new(C::default())
    }
}

impl<C> Zstd<C> {
    /// Wraps a codec.
    pub const fn new(inner: C) -> Self {
        Self {
            inner,
            dictionary: None,
            other_dictionaries: Vec::new(),
            max_decoded_bytes: DEFAULT_MAX_DECODED_BYTES,
        }
    }

    /// Compresses with this dictionary.
    pub fn dictionary(mut self, dictionary: Dictionary) -> Self {
        self.dictionary = Some(dictionary);
        self
    }

    /// Also reads values that were compressed with this dictionary, for instance by another version of the program.
    pub fn other_dictionary(mut self, dictionary: Dictionary) -> Self {
        self.other_dictionaries.push(dictionary);
        self
    }

    /// The longest value that is decompressed; 16 MiB unless set. Longer ones are stored uncompressed.
    pub const fn max_decoded_bytes(mut self, bytes: usize) -> Self {
        self.max_decoded_bytes = bytes;
        self
    }

    fn compress(&self, plain: Vec<u8>) -> Result<Vec<u8>, ZstdError> {
        let must_compress = plain.starts_with(MARKER);
        if plain.len() > self.max_decoded_bytes {
            return if must_compress {
                Err(ZstdError::TooLong(self.max_decoded_bytes))
            } else {
                Ok(plain)
            };
        }
        let mut frame = Vec::with_capacity(zstd_safe::compress_bound(plain.len()));
        let compressed = COMPRESSOR.with_borrow_mut(|context| match &self.dictionary {
            Some(dictionary) => {
                let mut compress = || {
                    context.set_parameter(CParameter::ChecksumFlag(true))?;
                    context.ref_cdict(&dictionary.0.compression)?;
                    context.compress2(&mut frame, &plain)
                };
                let compressed = compress();
                // The context must not refer to a dictionary that may be dropped.
                context.reset(ResetDirective::SessionAndParameters).and(compressed)
            }
            None => context.compress(&mut frame, &plain, LEVEL),
        });
        if compressed.map_err(invalid)? >= plain.len() && !must_compress {
            return Ok(plain);
        }
        frame[..MARKER.len()].copy_from_slice(MARKER);
        Ok(frame)
    }

    /// The inner codec's bytes. `None`: they are stored as they are.
    pub(super) fn decompress(&self, stored: &[u8]) -> Result<Option<Vec<u8>>, ZstdError> {
        let Some(rest) = stored.strip_prefix(MARKER) else {
            return Ok(None);
        };
        let frame = [ZSTD_MAGIC, rest].concat();
        let len = zstd_safe::get_frame_content_size(&frame).ok().flatten();
        let len = len.ok_or(ZstdError::Invalid("its frame does not give its length"))?;
        let len = usize::try_from(len).ok().filter(|len| *len <= self.max_decoded_bytes);
        let dictionary = zstd_safe::get_dict_id_from_frame(&frame).map(|id| {
            let mut known = self.dictionary.iter().chain(&self.other_dictionaries);
            known
                .find(|dictionary| dictionary.0.id == id.get())
                .ok_or(ZstdError::UnknownDictionary(id.get()))
        });
        let dictionary = dictionary.transpose()?;
        // zstd writes no more than the capacity, whatever the frame holds.
        let mut plain = Vec::with_capacity(len.ok_or(ZstdError::TooLong(self.max_decoded_bytes))?);
        let decompressed = DECOMPRESSOR.with_borrow_mut(|context| match dictionary {
            Some(dictionary) => context.decompress_using_ddict(&mut plain, &frame, &dictionary.0.decompression),
            None => context.decompress(&mut plain, &frame),
        });
        decompressed.map_err(invalid)?;
        Ok(Some(plain))
    }
}

impl<C: Codec> Codec for Zstd<C> {
    type Value = C::Value;

    fn encode(&self, value: &C::Value) -> Result<Vec<u8>, CodecError> {
        Ok(self.compress(self.inner.encode(value)?)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<C::Value, CodecError> {
        self.inner.decode(self.decompress(bytes)?.as_deref().unwrap_or(bytes))
    }

    fn decode_shared(&self, bytes: &Bytes) -> Result<C::Value, CodecError> {
        self.inner
            .decode_shared(&self.decompress(bytes)?.map_or_else(|| bytes.clone(), Bytes::from))
    }
}

#[cfg(test)]
mod tests {
    use super::super::codec::Raw;
    use super::*;

    fn record(kind: &str, number: u32) -> Bytes {
        let price = number * 37 % 1_000;
        format!(r#"{{"id":{number},"kind":"{kind}","price_in_cents":{price},"currency":"EUR","is_available":true,"warehouse":"north"}}"#).into()
    }

    fn trained(kind: &str) -> Dictionary {
        let samples: Vec<Bytes> = (0..500).map(|number| record(kind, number)).collect();
        Dictionary::train(&samples, 2_048).unwrap()
    }

    #[test]
    fn every_value_comes_back_as_it_was() {
        let codec = Zstd::new(Raw);
        let frame = zstd::bulk::compress(b"a file", 1).unwrap();
        let long = vec![7; 100_000];
        for value in [&b""[..], b"short", MARKER, b"\xffGZ1 and more", &frame, &long].map(Bytes::copy_from_slice) {
            let stored = Bytes::from(codec.encode(&value).unwrap());
            assert_eq!(codec.decode(&stored).unwrap(), value);
            assert_eq!(codec.decode_shared(&stored).unwrap(), value);
        }
        assert_eq!(codec.encode(&"short".into()).unwrap(), b"short");
        assert_eq!(codec.decode(&frame).unwrap(), frame, "it was stored without this codec");
        assert!(codec.encode(&long.into()).unwrap().len() < 100);
    }

    #[test]
    fn a_dictionary_shrinks_small_values_and_is_needed_to_read_them() {
        let (tea, coffee, value) = (trained("tea"), trained("coffee"), record("tea", 7_777));
        let stored = Zstd::new(Raw).dictionary(tea.clone()).encode(&value).unwrap();
        assert!(stored.len() < value.len() / 2, "{} bytes", stored.len());
        let successor = Zstd::new(Raw).dictionary(coffee);
        for codec in [&Zstd::new(Raw), &successor] {
            assert!(matches!(
                codec.decompress(&stored),
                Err(ZstdError::UnknownDictionary(_))
            ));
        }
        let successor = successor.other_dictionary(Dictionary::new(tea.as_bytes().to_vec()).unwrap());
        assert_eq!(successor.decode(&stored).unwrap(), value);
        assert!(matches!(Dictionary::new("any text"), Err(ZstdError::NotADictionary)));
        assert!(matches!(
            Dictionary::train(&["one"], usize::MAX),
            Err(ZstdError::Training { .. })
        ));
    }

    #[test]
    fn a_damaged_dictionary_gives_no_other_value() {
        let whole = trained("tea");
        let writer = Zstd::new(Raw).dictionary(whole.clone());
        let bytes = whole.as_bytes();
        for damaged in [[bytes, b"\n"].concat(), bytes[..bytes.len() - 1].to_vec()] {
            let reader = Zstd::new(Raw).dictionary(Dictionary::new(damaged).unwrap());
            let stored = writer.encode(&record("tea", 7_777)).unwrap();
            assert!(matches!(reader.decompress(&stored), Err(ZstdError::Invalid(_))));
        }
    }

    #[cfg(feature = "json")]
    #[test]
    fn json_is_a_value_too() {
        use crate::front::cache::Json;

        let stored = Zstd::new(Json).encode(&[1, 2]).unwrap();
        assert_eq!(Zstd::new(Json::<Vec<u8>>).decode(&stored).unwrap(), [1, 2]);
    }

    #[test]
    fn the_decoded_size_is_bounded() {
        let small = Zstd::new(Raw).max_decoded_bytes(1_000);
        let value = Bytes::from(vec![7; 1_001]);
        let stored = Zstd::new(Raw).encode(&value).unwrap();
        assert!(matches!(small.decompress(&stored), Err(ZstdError::TooLong(1_000))));
        assert_eq!(small.encode(&value).unwrap(), value);
        // A second frame exceeds the length that the first gives.
        let first = small.encode(&value.slice(..500)).unwrap();
        let both = [&first[..], ZSTD_MAGIC, &stored[MARKER.len()..]].concat();
        for damaged in [&both[..], &first[..first.len() - 1], MARKER] {
            assert!(matches!(small.decompress(damaged), Err(ZstdError::Invalid(_))));
        }
    }
}
