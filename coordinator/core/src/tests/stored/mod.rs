//! Checks that the bytes written by earlier versions still decode, for every kind of proposal and
//! every table's rows.

mod bridges;
mod events;
mod oidc;
mod promotion;
mod proposals;
mod rows;

use std::fmt::Debug;

use steading_model::codec::{Decode, DecodeError, Encode, Reader, record};
use steading_model::{
    AgentId, Conclusion, Digest, Epoch, FailureClass, Incarnation, JobId, Principal, ProjectName,
    Provisioning, RequestId, Right, Role, RunId, Spot, Timestamp, Trust, Work,
};

use crate::machine::table::{Row, image_key};
use crate::testkit::corpus::{Corpus, Fill};
use crate::{ImageError, Lease, Member, Resolution, State, ValueKind};

#[test]
fn stored_bytes_decode_to_their_original_values() {
    let mut corpus = Corpus::new(include_str!("corpus.txt"));
    names(&mut corpus);
    proposals::check(&mut corpus);
    rows::check(&mut corpus);
    oidc::check(&mut corpus);
    bridges::check(&mut corpus);
    events::check(&mut corpus);
    promotion::check(&mut corpus);
    corpus.verdict().unwrap_or_else(|what| panic!("{what}"));
}

#[test]
fn a_field_may_be_added_at_the_end_and_none_may_move() {
    #[derive(Debug, PartialEq)]
    struct Old {
        a: u32,
        b: u32,
    }
    record! { Old { a, b } }
    #[derive(Debug, PartialEq)]
    struct Moved {
        a: u32,
        b: u32,
    }
    record! { Moved { b, a } }
    #[derive(Debug, PartialEq)]
    struct New {
        a: u32,
        b: u32,
        c: u32,
    }
    record! { New { a, b, c } }

    let verdict = |text: &str, check: fn(&mut Corpus)| {
        let mut corpus = Corpus::new(text);
        check(&mut corpus);
        corpus.verdict()
    };
    let old = "1 it.0 020102";
    let read = |text| verdict(text, |it| it.check("it", |f| Old { a: f.small(), b: f.small() }));
    assert_eq!(read(old), Ok(()));
    let moved = verdict(old, |it| it.check("it", |f| Moved { a: f.small(), b: f.small() }));
    assert!(moved.unwrap_err().contains("read as something else"));

    fn grown(it: &mut Corpus) {
        it.check("it", |f| New { a: f.small(), b: f.small(), c: f.since(2, Fill::small) });
    }
    let line = "2 it.0 03010203";
    assert!(verdict(old, grown).unwrap_err().ends_with(&format!("append:\n{line}\n")));
    assert_eq!(verdict(&format!("{old}\n{line}"), grown), Ok(()));
    assert!(read(&format!("{old}\n{line}")).is_err(), "a field that goes");
}

#[test]
fn every_table_has_its_stored_row() {
    let is_known = |table: &u8| {
        let row = State::from_rows([(vec![*table], Vec::new())]);
        row != Err(ImageError::Table(Some(*table)))
    };
    let known: Vec<u8> = (1..=u8::MAX).filter(is_known).collect();
    let stored = |table: &u8| include_str!("corpus.txt").contains(&format!(" row/{table}."));
    assert!(known.iter().all(stored), "{known:?}");
}

/// Checks the enums that have no or few fields.
fn names(corpus: &mut Corpus) {
    corpus.check_variants(
        "Conclusion",
        &[
            |_| Conclusion::Success,
            |_| Conclusion::Failure,
            |_| Conclusion::Cancelled,
            |_| Conclusion::Skipped,
        ],
    );
    corpus.check_variants(
        "FailureClass",
        &[
            |_| FailureClass::User,
            |_| FailureClass::Timeout,
            |_| FailureClass::Cancelled,
            |_| FailureClass::AgentLost,
            |_| FailureClass::Preempted,
            |_| FailureClass::ImagePull,
            |_| FailureClass::Cache,
            |_| FailureClass::Config,
            |_| FailureClass::Oom,
        ],
    );
    corpus.check_variants("Provisioning", &[|_| Provisioning::OnDemand, |_| Provisioning::Spot]);
    corpus.check_variants("Right", &[|_| Right::Read, |_| Right::Run, |_| Right::Manage]);
    corpus.check_variants("Trust", &[|_| Trust::Foreign, |_| Trust::Own, |_| Trust::Trusted]);
    corpus.check_variants("ValueKind", &[|_| ValueKind::Secret, |_| ValueKind::Variable]);
    corpus.check_variants("Spot", &[|_| Spot::Prefer, |_| Spot::Only, |_| Spot::Never]);
    corpus.check_variants(
        "Role",
        &[|_| Role::Coordinator, |_| Role::Agent, |_| Role::Client, |_| Role::Admin],
    );
    corpus.check_variants(
        "Resolution",
        &[
            |_| Resolution::Published,
            |f| Resolution::Failed { detail: digest(f) },
            |_| Resolution::Abandoned,
        ],
    );
    corpus.check_variants(
        "Member",
        &[|f| Member::Run { run: run(f) }, |f| Member::Job { job: job(f) }],
    );
}

/// A row together with its key, as stored in images and snapshots.
#[derive(Debug, PartialEq)]
struct Stored<K, R> {
    key: K,
    row: R,
}

impl<K, R: Row<Key = K>> Encode for Stored<K, R> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(image_key::<R>(&self.key));
        self.row.encode(out);
    }
}

impl<K, R: Row<Key = K>> Decode for Stored<K, R>
where
    K: crate::machine::table::Key,
{
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.array()? != [R::TABLE] {
            return Err(DecodeError::Invalid("table"));
        }
        Ok(Self { key: K::decode_key(reader)?, row: R::decode(reader)? })
    }
}

fn check_row<R>(corpus: &mut Corpus, key: fn(&mut Fill) -> R::Key, row: fn(&mut Fill) -> R)
where
    R: Row + PartialEq + Debug,
    R::Key: PartialEq + Debug,
{
    corpus.check(&format!("row/{}", R::TABLE), |f| Stored { key: key(f), row: row(f) });
}

fn run(f: &mut Fill) -> RunId {
    RunId::from_counter(f.n())
}

fn job(f: &mut Fill) -> JobId {
    JobId::from_counter(f.n())
}

fn agent(f: &mut Fill) -> AgentId {
    AgentId::from_counter(f.n())
}

fn incarnation(f: &mut Fill) -> Incarnation {
    Incarnation::from_counter(f.n())
}

fn epoch(f: &mut Fill) -> Epoch {
    Epoch::from_counter(f.n())
}

fn time(f: &mut Fill) -> Timestamp {
    Timestamp::from_ms(f.n())
}

fn digest(f: &mut Fill) -> Digest {
    Digest { hash: f.hash(), size: f.n() }
}

fn lease(f: &mut Fill) -> Lease {
    Lease { work: Work { job: job(f), attempt: f.small() }, epoch: epoch(f) }
}

fn project(f: &mut Fill) -> ProjectName {
    f.text().parse().expect("a name")
}

fn principal(f: &mut Fill) -> Principal {
    f.text().parse().expect("a name")
}

fn request(f: &mut Fill) -> RequestId {
    f.text().parse().expect("a name")
}
