//! Checks that bytes that were once stored always decode to the same value.
//!
//! A corpus is a text file with lines of the form `AGE NAME HEX`. Lines are only ever appended. The
//! *age* is a format generation number, which increases when a field is added to an encoded type.
//! Generate the new field with [`Fill::since`], so that older lines expect it to be absent. The
//! failing test then prints the lines to append.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Write as _};

use steading_model::codec::{Decode, DecodeError, Encode};

use crate::machine::state::State;

/// The number of variations of each test value, each with different boolean fields. With three
/// variations, any two of up to seven boolean fields differ in at least one variation.
const SHAPES: u32 = 3;

/// The upper bound of the search for variant numbers, which covers all numbers that encode in one
/// byte.
const VARIANTS_MAX: u64 = 1 << 7;

/// Generates a distinct value for each field, so that swapping two fields is detected.
#[derive(Debug)]
pub struct Fill {
    shape: u32,
    age: u32,
    last: u64,
}

impl Fill {
    pub fn n(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    pub fn small(&mut self) -> u32 {
        self.n() as u32
    }

    pub fn text(&mut self) -> String {
        format!("t{}", self.n())
    }

    pub fn hash(&mut self) -> [u8; 32] {
        [self.n() as u8; 32]
    }

    /// Generates all boolean fields of a record at once. At most seven are supported.
    pub fn flags<const N: usize>(&self) -> [bool; N] {
        assert!(N < 1 << SHAPES, "more flags need more shapes");
        std::array::from_fn(|place| (place + 1) >> self.shape & 1 == 1)
    }

    /// Generates a field that was added in format generation `age`. For older corpus lines, returns
    /// the value that a missing field decodes to.
    pub fn since<T: Decode>(&mut self, age: u32, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.age >= age {
            return value(self);
        }
        T::missing().expect("what is added has a value where it is missing")
    }
}

/// The lines of a corpus, and the mismatches found so far.
#[derive(Debug)]
pub struct Corpus {
    lines: BTreeMap<String, Vec<(u32, Vec<u8>)>>,
    age: u32,
    seen: BTreeSet<String>,
    wrong: String,
    missing: String,
}

impl Corpus {
    pub fn new(text: &str) -> Self {
        let mut lines: BTreeMap<String, Vec<(u32, Vec<u8>)>> = BTreeMap::new();
        let mut last = 1;
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = line.split(' ').collect();
            let [age, name, hex] = words[..] else { panic!("want `AGE NAME HEX`: {line}") };
            let age = age.parse().expect("a number");
            assert!(age >= last, "lines are only appended: {line}");
            last = age;
            lines.entry(name.to_owned()).or_default().push((age, from_hex(hex)));
        }
        let (seen, wrong, missing) = (BTreeSet::new(), String::new(), String::new());
        Self { lines, age: last, seen, wrong, missing }
    }

    /// Checks that the lines stored under `name` decode to this value, and that the value still
    /// encodes to the newest line.
    pub fn check<T>(&mut self, name: &str, value: impl Fn(&mut Fill) -> T)
    where
        T: Encode + Decode + PartialEq + Debug,
    {
        let of = |shape, age| value(&mut Fill { shape, age, last: 0 });
        for shape in 0..SHAPES {
            let now = of(shape, u32::MAX);
            if (0..shape).any(|earlier| of(earlier, u32::MAX) == now) {
                continue;
            }
            let name = format!("{name}.{shape}");
            let lines = self.lines.get(&name).map_or(&[][..], Vec::as_slice);
            for (age, bytes) in lines {
                let (want, got) = (of(shape, *age), T::from_bytes(bytes));
                if got.as_ref() != Ok(&want) {
                    let _ =
                        writeln!(self.wrong, "{name} of age {age}\n want {want:?}\n  got {got:?}");
                }
            }
            let written = now.to_bytes();
            if lines.last().is_none_or(|(_, bytes)| *bytes != written) {
                let age = if lines.is_empty() { self.age } else { self.age + 1 };
                let _ = writeln!(self.missing, "{age} {name} {}", to_hex(&written));
            }
            assert!(self.seen.insert(name.clone()), "{name} is looked at twice");
        }
    }

    /// Checks each variant of an enum, and that `values` covers all variants.
    pub fn check_variants<T>(&mut self, name: &str, values: &[fn(&mut Fill) -> T])
    where
        T: Encode + Decode + PartialEq + Debug,
    {
        let mut numbers = BTreeSet::new();
        for value in values {
            let bytes = value(&mut Fill { shape: 0, age: u32::MAX, last: 0 }).to_bytes();
            let number = u64::decode(&mut steading_model::codec::Reader::new(&bytes));
            let number = number.expect("an enum begins with its number");
            assert!(numbers.insert(number), "{name} has variant {number} twice");
            self.check(&format!("{name}/{number}"), value);
        }
        assert_eq!(variants::<T>(), numbers, "every variant of {name} has its line");
    }

    /// Returns an error that describes any mismatched, unused or missing lines.
    pub fn verdict(self) -> Result<(), String> {
        let gone: Vec<&String> = self.lines.keys().filter(|it| !self.seen.contains(*it)).collect();
        if !self.wrong.is_empty() {
            return Err(format!("stored bytes are read as something else:\n{}", self.wrong));
        }
        if !gone.is_empty() {
            return Err(format!("nobody reads these any more: {gone:?}"));
        }
        match self.missing.as_str() {
            "" => Ok(()),
            lines => Err(format!("if a kind, or a field at the end, is new, append:\n{lines}")),
        }
    }
}

/// Returns a state with two rows. It is built from fixed bytes, because the output of `apply` may
/// change.
pub fn fixed_state() -> State {
    let meta = "2b060708090909090909090909090909090909090909090909090909090909090909090905\
                0102030405010b";
    let (key, row) = ("030000000000000001027432", "020103");
    let rows = [("00", meta), (key, row)].map(|(key, row)| (from_hex(key), from_hex(row)));
    State::from_rows(rows).expect("the rows form a state")
}

/// The variant numbers that this version can decode.
fn variants<T: Decode>() -> BTreeSet<u64> {
    let is_known = |number: &u64| {
        let outcome = T::from_bytes(&number.to_bytes());
        !matches!(outcome, Err(DecodeError::Variant { number: unknown, .. }) if unknown == *number)
    };
    (0..VARIANTS_MAX).filter(is_known).collect()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(hex: &str) -> Vec<u8> {
    let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
    (0..hex.len()).step_by(2).map(digit).collect()
}
