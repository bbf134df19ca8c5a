//! The binary encoding of Raft log entries, rows and snapshots.
//!
//! - Canonical: equal values have equal bytes, so replicas can compare hashes. Protobuf is not used
//!   because it does not guarantee this.
//! - Additive: a record is prefixed by its length, and a reader skips the fields that a later
//!   version appended. A missing field takes its `Decode::missing` value, or is an error if its
//!   type defines no such value.
//! - Bounded: a length is checked against the remaining input before anything is allocated.
//!
//! Integers are LEB128 in the shortest form, and a longer form is rejected. A string or a list is a
//! length followed by the items. An enum is its number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The reason why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unexpected end of data")]
    Truncated,
    #[error("{0} unexpected trailing bytes")]
    Trailing(usize),
    #[error("integer is too large or not minimally encoded")]
    Integer,
    #[error("string is not valid UTF-8")]
    Utf8,
    #[error("{name} has no variant {number}")]
    Variant { name: &'static str, number: u64 },
    #[error("not a valid {0}")]
    Invalid(&'static str),
    #[error("map keys are not in ascending order")]
    Order,
}

/// A value that can append its canonical encoding to a buffer.
pub trait Encode {
    fn encode(&self, out: &mut Vec<u8>);

    /// Returns the canonical encoding.
    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode(&mut out);
        out
    }
}

/// A value that can be decoded from its canonical encoding. Decoding never panics on any input.
pub trait Decode: Sized {
    /// Decodes one value and advances the reader.
    ///
    /// # Errors
    ///
    /// Returns a [`DecodeError`], after which the reader's position is unspecified.
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;

    /// The value of a field of this type in a record that was written before the field existed.
    /// `None` makes a missing field an error.
    fn missing() -> Option<Self> {
        None
    }

    /// Decodes a value that occupies all of `bytes`.
    ///
    /// # Errors
    ///
    /// Same as [`Decode::decode`], plus [`DecodeError::Trailing`] if bytes remain.
    fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let value = Self::decode(&mut reader)?;
        match reader.rest.len() {
            0 => Ok(value),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}

/// A cursor over the bytes that remain to be decoded.
#[derive(Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Whether all input has been consumed.
    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes the next `len` bytes.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Truncated`] if too few bytes remain.
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (head, rest) = self.rest.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(head)
    }

    /// Consumes the next `N` bytes.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Truncated`] if too few bytes remain.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(*head)
    }

    /// Consumes a length-prefixed byte string, as written by [`encode_bytes`].
    ///
    /// # Errors
    ///
    /// Same as [`Decode::decode`].
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.len()?;
        self.take(len)
    }

    /// Decodes a length and checks it against the remaining input. Every item takes at least one
    /// byte.
    fn len(&mut self) -> Result<usize, DecodeError> {
        let len = u64::decode(self)?;
        match usize::try_from(len) {
            Ok(len) if len <= self.rest.len() => Ok(len),
            _ => Err(DecodeError::Truncated),
        }
    }
}

/// Appends a byte string with a length prefix, which keeps adjacent strings unambiguous.
pub fn encode_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    (bytes.len() as u64).encode(out);
    out.extend_from_slice(bytes);
}

/// Appends a length-prefixed record. The closure `body` writes the record's fields. Used by
/// [`record!`] and for enum variants.
pub fn encode_record(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = Vec::new();
    body(&mut bytes);
    encode_bytes(out, &bytes);
}

/// Consumes a whole record and returns a reader for its fields. Fields appended by a later version
/// are therefore skipped.
///
/// # Errors
///
/// Returns [`DecodeError::Truncated`] if the record is incomplete.
pub fn decode_record<'a>(reader: &mut Reader<'a>) -> Result<Reader<'a>, DecodeError> {
    reader.bytes().map(Reader::new)
}

/// Decodes the next field of a record, or returns `Decode::missing` if the record predates the
/// field.
///
/// # Errors
///
/// Same as [`Decode::decode`].
pub fn decode_field<T: Decode>(body: &mut Reader<'_>) -> Result<T, DecodeError> {
    if body.is_empty() {
        return T::missing().ok_or(DecodeError::Truncated);
    }
    T::decode(body)
}

impl Encode for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        let mut left = *self;
        while left >= 0x80 {
            out.push((left & 0x7f) as u8 | 0x80);
            left >>= 7;
        }
        out.push(left as u8);
    }
}

impl Decode for u64 {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let [byte] = reader.array()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(DecodeError::Integer);
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                // Reject padded forms such as `0x80 0x00` for zero. Two encodings of one value
                // would give one state two hashes.
                let shortest = byte != 0 || shift == 0;
                return if shortest { Ok(value) } else { Err(DecodeError::Integer) };
            }
        }
        Err(DecodeError::Integer)
    }

    fn missing() -> Option<Self> {
        Some(0)
    }
}

macro_rules! small_integers {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                u64::from(*self).encode(out);
            }
        }

        impl Decode for $type {
            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                <$type>::try_from(u64::decode(reader)?).map_err(|_| DecodeError::Integer)
            }

            fn missing() -> Option<Self> {
                Some(0)
            }
        }
    )*};
}

small_integers!(u8, u16, u32);

/// Uses zigzag encoding, so that small negative numbers stay short.
impl Encode for i32 {
    fn encode(&self, out: &mut Vec<u8>) {
        u64::from(((self << 1) ^ (self >> 31)) as u32).encode(out);
    }
}

impl Decode for i32 {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let raw = u32::decode(reader)?;
        Ok((raw >> 1) as i32 ^ -((raw & 1) as i32))
    }

    fn missing() -> Option<Self> {
        Some(0)
    }
}

impl Encode for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }
}

impl Decode for bool {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.array()? {
            [0] => Ok(false),
            [1] => Ok(true),
            _ => Err(DecodeError::Integer),
        }
    }

    fn missing() -> Option<Self> {
        Some(false)
    }
}

impl Encode for str {
    fn encode(&self, out: &mut Vec<u8>) {
        encode_bytes(out, self.as_bytes());
    }
}

impl Encode for String {
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_str().encode(out);
    }
}

impl Decode for String {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        std::str::from_utf8(reader.bytes()?).map(str::to_owned).map_err(|_| DecodeError::Utf8)
    }

    fn missing() -> Option<Self> {
        Some(Self::new())
    }
}

impl<T: Encode> Encode for [T] {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        for item in self {
            item.encode(out);
        }
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_slice().encode(out);
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let len = reader.len()?;
        let mut items = Self::new();
        for _ in 0..len {
            items.push(T::decode(reader)?);
        }
        Ok(items)
    }

    fn missing() -> Option<Self> {
        Some(Self::new())
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(if bool::decode(reader)? { Some(T::decode(reader)?) } else { None })
    }

    fn missing() -> Option<Self> {
        Some(None)
    }
}

impl<K: Encode, V: Encode> Encode for BTreeMap<K, V> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }
}

impl<K: Decode + Ord, V: Decode> Decode for BTreeMap<K, V> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let len = reader.len()?;
        let mut map = Self::new();
        for _ in 0..len {
            let key = K::decode(reader)?;
            if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(DecodeError::Order);
            }
            map.insert(key, V::decode(reader)?);
        }
        Ok(map)
    }

    fn missing() -> Option<Self> {
        Some(Self::new())
    }
}

impl<K: Encode> Encode for BTreeSet<K> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        for key in self {
            key.encode(out);
        }
    }
}

impl<K: Decode + Ord> Decode for BTreeSet<K> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let len = reader.len()?;
        let mut set = Self::new();
        for _ in 0..len {
            let key = K::decode(reader)?;
            if set.last().is_some_and(|last| *last >= key) {
                return Err(DecodeError::Order);
            }
            set.insert(key);
        }
        Ok(set)
    }

    fn missing() -> Option<Self> {
        Some(Self::new())
    }
}

/// An `Arc` is encoded as its value. Sharing is not preserved.
impl<T: Encode> Encode for Arc<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_ref().encode(out);
    }
}

impl<T: Decode> Decode for Arc<T> {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        T::decode(reader).map(Self::new)
    }

    fn missing() -> Option<Self> {
        T::missing().map(Self::new)
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

impl<A: Decode, B: Decode> Decode for (A, B) {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}

impl<const N: usize> Encode for [u8; N] {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }
}

impl<const N: usize> Decode for [u8; N] {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.array()
    }
}

/// Implements `Encode` and `Decode` for a struct, as a length-prefixed record of the listed fields
/// in order. New fields must be appended and need a [`Decode::missing`] value.
///
/// Fields that were added after release 0.2.0 follow a semicolon. Trailing fields of this kind are
/// omitted while they hold their [`Decode::missing`] value, so a row that does not use a new
/// feature keeps its bytes and its hash.
#[macro_export]
macro_rules! __steading_record {
    ($name:ident { $($field:ident),* $(,)? $(; $($added:ident),+ $(,)?)? }) => {
        impl $crate::codec::Encode for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                $crate::codec::encode_record(out, |_body| {
                    $($crate::codec::Encode::encode(&self.$field, _body);)*
                    $(
                        let mut end = _body.len();
                        $(
                            $crate::codec::Encode::encode(&self.$added, _body);
                            if $crate::codec::Decode::missing().as_ref() != Some(&self.$added) {
                                end = _body.len();
                            }
                        )+
                        _body.truncate(end);
                    )?
                });
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(
                reader: &mut $crate::codec::Reader<'_>,
            ) -> Result<Self, $crate::codec::DecodeError> {
                let mut _body = $crate::codec::decode_record(reader)?;
                Ok(Self {
                    $($field: $crate::codec::decode_field(&mut _body)?,)*
                    $($($added: $crate::codec::decode_field(&mut _body)?,)+)?
                })
            }
        }
    };
}

/// Implements `Encode` and `Decode` for an enum, using explicit variant numbers that must never be
/// reused. A variant's named fields, if any, follow its number as a record.
#[macro_export]
macro_rules! __steading_variants {
    ($name:ident { $($number:literal = $variant:ident $({ $($field:ident),* $(,)? })?),* $(,)? }) => {
        impl $crate::codec::Encode for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $({ $($field),* })? => {
                        $crate::codec::Encode::encode(&($number as u64), out);
                        $($crate::codec::encode_record(out, |_body| {
                            $($crate::codec::Encode::encode($field, _body);)*
                        });)?
                    })*
                }
            }
        }

        impl $crate::codec::Decode for $name {
            fn decode(
                reader: &mut $crate::codec::Reader<'_>,
            ) -> Result<Self, $crate::codec::DecodeError> {
                match <u64 as $crate::codec::Decode>::decode(reader)? {
                    $($number => {
                        $(
                            let mut _body = $crate::codec::decode_record(reader)?;
                            $(let $field = $crate::codec::decode_field(&mut _body)?;)*
                        )?
                        Ok(Self::$variant $({ $($field),* })?)
                    })*
                    number => Err($crate::codec::DecodeError::Variant {
                        name: stringify!($name),
                        number,
                    }),
                }
            }
        }
    };
}

pub use crate::{__steading_record as record, __steading_variants as variants};

#[cfg(test)]
mod tests;
