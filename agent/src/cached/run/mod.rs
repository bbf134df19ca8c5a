//! One cached step from the key to the workspace.

mod again;
mod apply;
mod judge;
mod leave;
mod lost;
mod replay;

use leave::Leaving;
use replay::Found;

use std::fs;
use std::sync::Arc;
use std::time::Instant;

use steading_base::{in_place, io_error, off_thread};
use steading_cas::client::actions::Actions;
use steading_cas::tree;
use steading_cas::{BlobsError, Store, remove_tree};
use steading_model::{Digest, DigestFunction};
use steading_proto::v1::step_progress::Status;
use tokio_util::sync::CancellationToken;

use super::claim::Decided;
use super::execute::{Executed, execute};
use super::key::{Key, key};
use super::result::Outcome;
use super::unfit::MISSES;
use super::{CachedError, Context, Ran, Request, SideEffects, isolation, scan, servers};
use crate::process::{Exit, OutputSink};
use crate::sandbox::Support;

/// Most times that somebody else's result is looked for before the step is executed
/// here, whatever the claims say.
const ROUNDS_MAX: u32 = 3;

const UNCLAIMED: &str =
    "not cached: the coordinator did not grant this job the claim needed to store the result";
const READS_ONLY: &str = "not cached: the job's `cache-mode` does not allow writing to the cache";
/// pnpm 9.15.9 reads the event payload at every start, through a bundled Yarn library. pnpm 10.18.3
/// does not.
const MANAGER_READS_EVENT: &str = "the step reads the event payload, which differs in every run \
                                   (pnpm 9 and Yarn 4 read it at startup); if the step does not \
                                   need it, start the script with `unset GITHUB_EVENT_PATH`";

/// Runs a cached step: a result that is known is applied, one that is missing is made.
/// The log goes to `log` as it comes, or all at once from the cache.
///
/// # Errors
///
/// [`CachedError`] for what the step or this machine must change: a bad pattern, a
/// secret in the open, a tool that cannot be read. A cache that fails is no error.
pub async fn run(
    context: Context<'_>,
    request: Request,
    log: &mut dyn OutputSink,
    cancel: &CancellationToken,
) -> Result<Ran, CachedError> {
    // Inputs and outputs are needed until the result is left for others, however long that takes.
    // What the step is given, makes or finds made may turn out to be secret.
    let blobs = context.blobs.pinning().provisional();
    let mut context = Context { blobs: &blobs, ..context };
    let request = Arc::new(request);
    let scratch = context.scratch.to_owned();
    let mut ran = Box::pin(run_in_scratch(&mut context, &request, log, cancel)).await;
    if let Err(CachedError::Sandbox(why)) = &ran
        && isolation::distrust(context.platform)
    {
        // This process may do less than the one that tried it.
        tracing::warn!(
            why,
            "cannot create the sandbox although an earlier check succeeded; checking again"
        );
        ran = Box::pin(run_in_scratch(&mut context, &request, log, cancel)).await;
    }
    // A hit needs none.
    if scratch.exists() {
        off_thread(move || {
            // What was condemned meanwhile goes with it.
            drop(blobs);
            if let Err(error) = remove_tree(&scratch) {
                tracing::warn!(
                    %error,
                    scratch = %scratch.display(),
                    "cannot remove the scratch directory"
                );
            }
        })
        .await;
    }
    ran
}

async fn run_in_scratch(
    context: &mut Context<'_>,
    request: &Arc<Request>,
    log: &mut dyn OutputSink,
    cancel: &CancellationToken,
) -> Result<Ran, CachedError> {
    let local = context.blobs.local().ok_or(BlobsError::NoStore)?;
    let (store, platform, program) =
        (local.clone(), context.platform.clone(), context.program.to_vec());
    let (asked, scratch) = (request.clone(), context.scratch.to_owned());
    let job = servers::RunningJob::new(context.supervisor.id(), request.workspace.namespaces());
    let here = match context.actions {
        Actions::Local(cache) => Some(cache.clone()),
        Actions::Remote(_) => None,
    };
    let (last, ended) = (context.behind.and_then(|behind| behind.last.clone()), cancel.clone());
    let is_in_row = last.as_ref().is_some_and(|last| last.ahead.has_just_served());
    let waits = context.claims.as_ref().map(|it| it.waits.clone());
    let begin = move || {
        let has_network = asked.spec.network_max_age_s.is_some();
        let support = isolation::support(&program, &platform, &scratch);
        let told = waits.filter(|_| !platform.is_known());
        told.iter().for_each(|it| _ = it.send_replace(Some(Status::ReadsTools)));
        let key = key(&asked, &platform, &store, &support, &ended);
        told.iter().for_each(|it| _ = it.send_replace(None));
        let key = key?;
        let served =
            (asked.spec.whole && !has_network).then(|| servers::served(job, &key.words)).flatten();
        if let Some(why) = served {
            return Err(CachedError::Unfit(why));
        }
        let before = platform.before_job(&asked.workspace.dir());
        let serves = has_network && servers::are_there(job, before.as_ref());
        let is_local = here.is_some();
        let alone = not_to_be_kept((&asked, &key), &support, is_local, serves);
        // A result of this machine, or that an earlier step asked for, takes no other change of the thread.
        let scopes = asked.scopes.read(asked.scopes.written(&asked.spec, support.is_enforced()));
        let found =
            scopes.filter(|_| alone.is_none() && !ended.is_cancelled()).and_then(|scopes| {
                let entry = match here {
                    Some(cache) => scopes.iter().find_map(|scope| {
                        cache.get(scope, DigestFunction::Blake3, &key.action).ok()?
                    }),
                    None => last?.ahead.take_known((&scopes, key.action)),
                }?;
                Found::of_entry((&asked, &key), &store, entry, None)
            });
        if is_local && found.is_some() {
            again::note_hit((&asked, &key), &store, platform.dir());
        }
        Ok::<_, CachedError>((support, key, alone, found))
    };
    let (support, key, alone, found) =
        if is_in_row { in_place(begin).await } else { off_thread(begin).await }?;
    let mut step = Step {
        context,
        request,
        store: local,
        key: Arc::new(key),
        support,
        lost: None,
        was_too_old: false,
        cancel,
    };
    if let Some(why) = alone {
        return Box::pin(step.execute_alone(why, log)).await;
    }
    let ran = if let Some(found) = found
        && let Some(ran) = step.replay(found, log).await
    {
        ran
    } else {
        Box::pin(step.find_or_execute(log)).await?
    };
    if let Some(behind) = step.context.behind {
        behind.remember(request, step.key).await;
    }
    Ok(ran)
}

/// Why no result of this step may be used again: neither looked up nor kept. `is_local`: results stay on this machine.
fn not_to_be_kept(
    (request, key): (&Request, &Key),
    support: &Support,
    is_local: bool,
    serves: bool,
) -> Option<String> {
    match support {
        // What is asked for by name stays on this machine.
        Support::Missing(_) if request.spec.isolation_optional && is_local => (),
        Support::Missing(why) => {
            return Some(format!(
                "not cached: this machine cannot sandbox the step, so the result could depend on \
                 any file on the machine: {why}"
            ));
        }
        Support::Enforced => (),
    }
    let why = if !key.env.masked.is_empty() {
        "one of the step's environment variables contains a secret"
    } else if serves {
        "the step has network access, so the result could depend on a server that a job started on \
         this machine; run the cached step before starting servers"
    } else {
        return None;
    };
    Some(format!("not cached: {why}"))
}

/// A later step of the job may mask something of a result that others find. Blocks.
fn note((request, key): (&Request, &Key), store: &Store, outcome: &Outcome, made: &[Digest]) {
    let search = request.secrets.search();
    request.history.given.note_result(store, outcome, (&key.input_folder, made), &search);
}

/// One cached step under way.
struct Step<'c, 'a> {
    context: &'c mut Context<'a>,
    request: &'c Arc<Request>,
    /// The local one.
    store: &'a Store,
    key: Arc<Key>,
    support: Support,
    /// The layer of a result whose blobs are gone: not to be tried again.
    lost: Option<Digest>,
    was_too_old: bool,
    /// Ends its command, and the waiting for a coordinator that is away.
    cancel: &'c CancellationToken,
}

impl Step<'_, '_> {
    async fn find_or_execute(&mut self, log: &mut dyn OutputSink) -> Result<Ran, CachedError> {
        let cancel = self.cancel;
        if let Some(behind) = self.context.behind {
            cancel.run_until_cancelled(behind.wait_for(&self.key.action)).await;
        }
        for round in 0..ROUNDS_MAX {
            if cancel.is_cancelled() {
                return Ok(self.ended(Exit { cancelled: true, ..Exit::default() }));
            }
            if let Some(mut ran) = self.look_up(log).await {
                ran.hit.iter_mut().for_each(|hit| hit.shared = round > 0);
                return Ok(ran);
            }
            if !self.request.scopes.writes() {
                return Box::pin(self.execute_alone(READS_ONLY.to_owned(), log)).await;
            }
            let action = self.key.action;
            let decided = match &self.context.claims {
                Some(claims) => claims.claim(self.scope(), &action, cancel).await,
                None => Decided::Build,
            };
            match decided {
                Decided::Build => return self.build(log).await,
                Decided::Unclaimed => break,
                Decided::Published if !self.request.scopes.reads() => break,
                Decided::Failed(_) if !self.request.scopes.reads() => (),
                Decided::Published => (),
                Decided::Failed(detail) => {
                    if let Some(ran) = self.replay_failure(&detail, log).await {
                        return Ok(ran);
                    }
                }
                Decided::Cancelled => {
                    return Ok(self.ended(Exit { cancelled: true, ..Exit::default() }));
                }
            }
        }
        // Nobody decides; or others say that they publish, and nothing is to be found.
        self.execute(Some(UNCLAIMED.to_owned()), log).await.map(|(ran, _)| ran)
    }

    async fn tools_are_the_same(&self) -> Result<bool, CachedError> {
        let platform = self.context.platform.clone();
        self.aside(move |(request, key), _| key.tools_are_the_same(request, &platform)).await
    }

    async fn execute_alone(
        &mut self,
        why: String,
        log: &mut dyn OutputSink,
    ) -> Result<Ran, CachedError> {
        let (mut ran, _) = self.execute(Some(why), log).await?;
        // Told once a job by who asks.
        if !self.support.is_enforced() {
            ran.notes = self.key.env.note().into_iter().collect();
        }
        Ok(ran)
    }

    /// `alone`: why the result must not be used again, where that is known before.
    async fn execute(
        &mut self,
        alone: Option<String>,
        log: &mut dyn OutputSink,
    ) -> Result<(Ran, Option<Leaving>), CachedError> {
        let scratch = self.context.scratch;
        fs::create_dir_all(scratch).map_err(io_error("create", scratch))?;
        let changed = self.changed_since_last().await?;
        let since_last = self.changed_at_farm();
        let began = Instant::now();
        let executed =
            execute(self.context, self.request, &self.key, &self.support, log, self.cancel);
        let (executed, since_last) = tokio::join!(Box::pin(executed), Box::pin(since_last));
        if let Err(CachedError::Unfit(why)) = &executed {
            self.remember_unfit(why).await;
        }
        let (executed, took) = (executed?, began.elapsed());
        let mut ran = self.ended(executed.exit);
        ran.again = self.why_again(since_last, changed, alone.is_some());
        let exit = executed.exit;
        if exit.fenced {
            return Ok((ran, None));
        }
        let out_of_memory = exit.out_of_memory.is_some() && !exit.succeeded();
        if exit.cancelled || exit.timed_out || out_of_memory {
            if executed.unreadable {
                ran.notes.push(
                    "cannot read the files that the step wrote; they were discarded".to_owned(),
                );
                return Ok((ran, None));
            }
            // For the steps that run all the same; another time it may get further.
            let outcome = self.keep_here(&executed, &ran).await?;
            self.apply(&executed.place.store, &outcome.layer, &executed.made.order).await?;
            ran.effects = self.key.told(executed.effects);
            return Ok((ran, None));
        }
        let lost = self.lost(&executed);
        if let Some(why) = &lost {
            self.remember_unfit(why).await;
            // What it did to the network cannot be done as if it had not happened, unless it failed for
            // want of something.
            let lacks = !exit.succeeded()
                && (executed.made.wanted.is_some()
                    || executed.made.asked.git
                    || why.starts_with(MISSES) && lost::lacks_program(&executed));
            if self.request.spec.network_max_age_s.is_none() || lacks {
                return Err(CachedError::Unfit(why.clone()));
            }
        }
        self.judge(&executed, &mut ran)?;
        let outcome = self.keep_here(&executed, &ran).await?;
        self.apply(&executed.place.store, &outcome.layer, &executed.made.order).await?;
        if let Some(why) = lost {
            let more = if why.starts_with(MISSES) {
                ""
            } else {
                " Later steps may be missing some of this step's changes."
            };
            ran.warnings.push(format!(
                "not cached: {why}.{more} The step will run without the cache for the next 24 \
                 hours"
            ));
            ran.effects = self.key.told(executed.effects);
            return Ok((ran, None));
        }
        let refused = match alone {
            Some(why) => Some(why),
            None => self.refuse_to_keep(&executed).await?,
        };
        let left = match refused {
            Some(why) => {
                let is_unexpected = why.ends_with(MANAGER_READS_EVENT);
                let told = if is_unexpected { &mut ran.warnings } else { &mut ran.notes };
                told.push(why);
                None
            }
            None => {
                let prepared = self.prepare(outcome, (&executed, took)).await;
                prepared.inspect_err(|error| ran.notes.push(leave::not_kept(error))).ok()
            }
        };
        ran.effects = self.key.told(executed.effects);
        Ok((ran, left))
    }

    /// Puts it where its outputs are, which the workspace is written from.
    async fn keep_here(&self, executed: &Executed, ran: &Ran) -> Result<Outcome, CachedError> {
        let store = executed.place.store.clone();
        let (folder, file) = (executed.made.outputs.clone(), executed.log.clone());
        let given = self.request.history.given.clone();
        let (layer, log) = off_thread(move || -> Result<_, CachedError> {
            let layer = tree::save(&store, &folder)?.root;
            let log = store.put_file(DigestFunction::Blake3, &file).map_err(BlobsError::Store)?;
            // A later step of the job may mask something of it.
            given.note_blobs(tree::blobs_below(&store, DigestFunction::Blake3, &layer)?);
            given.note_blobs([log]);
            Ok((layer, log))
        })
        .await?;
        Ok(Outcome {
            code: ran.exit.code,
            signal: ran.exit.signal,
            failure: ran.failure.clone(),
            layer,
            log,
            effects: Vec::new(),
            undeclared: ran.undeclared.clone(),
        })
    }

    /// Does what blocks.
    fn aside<T: Send + 'static, W>(&self, work: W) -> impl Future<Output = T> + use<T, W>
    where
        W: FnOnce((&Request, &Key), &Store) -> T + Send + 'static,
    {
        let (request, key, store) = (self.request.clone(), self.key.clone(), self.store.clone());
        off_thread(move || work((&request, &key), &store))
    }

    async fn note(&self, outcome: &Outcome, made: Vec<Digest>) {
        let outcome = outcome.clone();
        self.aside(move |step, store| note(step, store, &outcome, &made)).await;
    }

    /// Why the result must not be used again.
    async fn refuse_to_keep(&self, executed: &Executed) -> Result<Option<String>, CachedError> {
        let why = if let Some(names) = &executed.running.cut_short {
            return Ok(Some(format!(
                "not cached: `{names}` was killed because it was still running when the step \
                 ended; wait for it or stop it in the script"
            )));
        } else if let Some(lack) = executed.lack {
            lack
        } else if executed.exit.out_of_memory.is_some() {
            "one of the step's processes ran out of memory and was killed"
        } else if lost::lacks_program(executed) {
            "the step looked for a program that is on PATH but hidden from cached steps"
        } else if executed.is_cut {
            "the step's log exceeds the size limit for cached logs"
        } else if executed.place.masked {
            "the step's log or outputs contain a secret"
        } else if executed.made.asked.event
            && ["pnpm", "yarn"].iter().any(|it| self.key.words.contains(*it))
            && !self.key.words.contains("GITHUB_EVENT_PATH")
        {
            MANAGER_READS_EVENT
        } else if executed.made.asked.event {
            "the step reads the event payload (`GITHUB_EVENT_PATH`), which differs in every run, \
             or this machine cannot monitor access to that file"
        } else if !executed.effects.state.is_empty() {
            "the step wrote to `GITHUB_STATE`"
        } else if scan::masks_values(&executed.log).map_err(io_error("read", &executed.log))? {
            "the step masked a value with `add-mask`"
        } else if scan::adds_lost_matcher(&executed.log, &self.request.workspace)
            .map_err(io_error("read", &executed.log))?
        {
            "the step added a problem matcher from a file that is neither an input nor an output"
        } else if !self.tools_are_the_same().await? {
            "the tools installed on this machine changed while the step ran"
        } else {
            return Ok(None);
        };
        Ok(Some(format!("not cached: {why}")))
    }

    fn ended(&self, exit: Exit) -> Ran {
        let Key { unmatched, input_folder, .. } = &*self.key;
        let is_blind = !self.request.spec.inputs.is_empty()
            && !unmatched.is_empty()
            && input_folder.entries.is_empty();
        let blind = (is_blind && exit.succeeded()).then(|| {
            let patterns = unmatched.join("`, `");
            format!(
                "the step ran without input files because `inputs` matched nothing: `{patterns}`; \
                 patterns are relative to the workspace root"
            )
        });
        Ran {
            cached: false,
            hit: None,
            exit,
            failure: None,
            effects: SideEffects::default(),
            undeclared: Vec::new(),
            dropped: Vec::new(),
            isolation: self.support.clone(),
            action: self.key.action,
            again: None,
            notes: self.key.env.note().into_iter().collect(),
            warnings: blind.into_iter().collect(),
        }
    }
}
