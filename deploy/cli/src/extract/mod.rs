//! `hayloft extract`: lists and copies buckets from data disks, without a cluster. [`hayloft_storage::extract`] does the reading.

mod bucket;
mod directory;
mod files;
mod inputs;
mod list;
mod names;
mod options;
mod output;
mod upload;

pub use options::Options;

use crate::ctl::Connection;
use crate::ctl::table::printable;
use crate::http::{HttpClient, encode};
use crate::recovery_key;
use anyhow::{Context as _, anyhow, bail, ensure};
use bucket::TargetBucket;
use files::Files;
use hayloft_common::config::moment::Moment;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_storage::extract::{
    Archive, Bucket, ExtractError, Object, Problem, Selection, Sink, Sources, Versions, When,
};
use inputs::Inputs;
use output::Output;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use tokio::runtime::{Handle, Runtime};
use upload::Resource;

/// The exit code of a run that finished, but could not recover everything.
const INCOMPLETE: u8 = 3;
/// The shortest accepted prefix of a recovery point's ID. A shorter one could be mistaken for an age such as `2d`.
const MIN_ID_PREFIX_LEN: usize = 8;

/// Runs the command. Blocks its thread, which must not belong to a runtime.
pub fn run(options: &Options, connection: &Connection) -> anyhow::Result<ExitCode> {
    hayloft_common::process::raise_open_file_limit();
    let runtime = Runtime::new()?;
    let mut output = Output::new(runtime.block_on(async { Env::real() }), connection.json.is_some());
    let result = execute(options, connection, runtime.handle(), &mut output);
    let problems = output.problems;
    let closed = output.close(result.is_ok() && problems == 0);
    result?;
    closed.context("cannot write to standard output")?;
    if problems == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    errln!(
        "hayloft: the result is incomplete: {problems} {} listed",
        if problems == 1 { "problem is" } else { "problems are" }
    );
    Ok(ExitCode::from(INCOMPLETE))
}

fn execute(
    options: &Options,
    connection: &Connection,
    runtime: &Handle,
    output: &mut Output,
) -> anyhow::Result<()> {
    let target = options
        .to_bucket
        .as_ref()
        .map(|name| connect(name, options, connection, runtime, &output.env))
        .transpose()?;
    let inputs = Inputs::open(options, &output.env, runtime)?;
    let archive = open(&inputs, options, output)?;
    let job = Job { selected: select(&archive, options)?, archive };
    output.bucket_names = job.selected.iter().map(|(bucket, _)| (bucket.id, bucket.name.clone())).collect();
    if let Some(path) = &options.to {
        return job.copy_to_files(path, output).map_err(|error| {
            let advice = if directory::is_full(&error) {
                ". Free some space, and run the same command to resume"
            } else if error.kind() == std::io::ErrorKind::PermissionDenied {
                &format!(
                    ". Give the directory to this user with `chown {}`; for a container, do that on its host",
                    rustix::process::geteuid().as_raw()
                )
            } else {
                ""
            };
            anyhow!("cannot write to {}: {error}{advice}", path.display())
        });
    }
    if let Some(target) = target {
        job.objects().for_each(|object| count(&object, output));
        output.begin_copy();
        let copied = job.copy(&mut TargetBucket::new(output, runtime.clone(), target, options.overwrite));
        output.end_copy();
        return copied.map_err(|error| {
            anyhow!("the upload failed: {}. Run the same command to resume", printable(&error.to_string()))
        });
    }
    let show = if options.list { list::objects } else { list::buckets };
    let problems = show(&job.archive, &job.selected, output);
    output.list("problems");
    for problem in problems.into_iter().chain(job.metadata_problems()) {
        output.problem(problem);
    }
    Ok(())
}

fn connect(
    name: &str,
    options: &Options,
    connection: &Connection,
    runtime: &Handle,
    env: &Env,
) -> anyhow::Result<Resource> {
    ensure!(
        options.buckets.len() == 1,
        "--to-bucket takes exactly one --bucket: run the command once for each"
    );
    ensure!(!name.is_empty(), "--to-bucket needs a bucket's name");
    let access = options.access.access(connection.cluster.as_deref())?;
    let http = HttpClient::new(env.clone(), &access.endpoint, connection.ca_cert().as_deref())?;
    let bucket =
        Resource { http: http.signing(access.credentials, "s3"), path: format!("/{}", encode(name)) };
    runtime.block_on(bucket.check_bucket()).map_err(|error| {
        anyhow!("cannot use the bucket {name:?}: {}. It must exist, and the key must be allowed to read and write it", printable(error.to_string().trim_end_matches('.')))
    })?;
    Ok(bucket)
}

/// Opens the metadata snapshots that `--at` selects, and prints which ones are read. Prompts for the recovery key only if the data is
/// encrypted.
fn open(inputs: &Inputs, options: &Options, output: &mut Output) -> anyhow::Result<Archive> {
    let key = options.recovery_key_file.as_deref().map(|file| recovery_key::read(Some(file))).transpose()?;
    let mut sources = inputs.sources()?;
    for warning in sources.warnings() {
        output.note(&format!("hayloft: warning: {warning}"));
    }
    if !options.list && options.to.is_none() && options.to_bucket.is_none() {
        list::states(&sources.states(), output);
    }
    let when =
        options.as_of.as_ref().map_or(Ok(When::Newest), |text| parse_when(text, &sources, &output.env))?;
    let archive = match sources.open(&when, key.as_ref()) {
        Err(ExtractError::KeyNeeded) => {
            let key = recovery_key::read(None).context("the buckets are encrypted")?;
            sources = inputs.sources()?;
            sources.open(&when, Some(&key))?
        }
        opened => opened?,
    };
    let chosen = sources.choose(&when);
    for state in &chosen {
        let (node, kind, id) = (state.node.short(), list::state_kind(state), list::state_id(state));
        output.note(&format!("Node {node}: reading the {kind} {id} of {}.", write_iso(state.taken_ms)));
    }
    for other in sources
        .choose(&When::Newest)
        .iter()
        .filter(|other| chosen.iter().all(|state| state.node != other.node))
    {
        output.note(&format!(
            "Node {}: no recovery point matches, so only its blocks are used.",
            other.node.short()
        ));
    }
    if options.as_of.is_none() && sources.states().iter().any(|state| state.is_point) {
        output.note("These disks have recovery points. To read data that was since deleted or overwritten, choose one with --at.");
    }
    output.field("statesRead", &list::states_json(&chosen));
    Ok(archive)
}

fn parse_when(text: &str, sources: &Sources, env: &Env) -> anyhow::Result<When> {
    let mut matching = sources.states();
    matching.retain(|state| text.len() >= MIN_ID_PREFIX_LEN && list::state_id(state).starts_with(text));
    if let [state] = matching[..] {
        return Ok(When::States(vec![state.id]));
    }
    let moment = Moment::parse(text, env.wall_millis())
        .context("--at is neither a time nor the ID of a recovery point on these disks")?;
    // Rounding up lets a truncated timestamp select the recovery point that it was copied from.
    Ok(When::AsOf(moment.last_ms))
}

/// Finds a bucket by ID, global alias or local alias, in that order. The returned bucket's name is set to `name`.
fn find_bucket(archive: &Archive, name: &String) -> anyhow::Result<Bucket> {
    let all = || archive.buckets().iter();
    let exact = all()
        .find(|bucket| bucket.id.to_string() == *name)
        .or_else(|| all().find(|bucket| bucket.global_aliases.contains(name)));
    let local: Vec<&Bucket> = all().filter(|bucket| bucket.local_aliases.contains(name)).collect();
    match (exact, &local[..]) {
        (Some(bucket), _) | (None, &[bucket]) => Ok(Bucket { name: name.clone(), ..bucket.clone() }),
        (None, []) => bail!(
            "there is no bucket {name:?} in this state: run the command with only the disks to list the buckets, or choose an earlier state with --at"
        ),
        (None, _) => bail!("several buckets have the local alias {name:?}: give the bucket's ID"),
    }
}

fn select(archive: &Archive, options: &Options) -> anyhow::Result<Vec<(Bucket, Selection)>> {
    let mut buckets = match &options.buckets[..] {
        [] => archive.buckets().to_vec(),
        names => names.iter().map(|name| find_bucket(archive, name)).collect::<Result<_, _>>()?,
    };
    let mut seen = BTreeSet::new();
    buckets.retain(|bucket| seen.insert(bucket.id));
    let with_selection = |bucket: Bucket| {
        let versions = match &options.snapshot {
            Some(name) => {
                let missing = || {
                    let known: Vec<_> =
                        bucket.snapshots.snapshots.iter().map(|snapshot| &snapshot.name).collect();
                    format!(
                        "the bucket {:?} has no snapshot {name:?}: its snapshots are {known:?}",
                        bucket.name
                    )
                };
                Versions::At(bucket.snapshots.named(name).with_context(missing)?.at_ms())
            }
            None if options.versions => Versions::All,
            None => Versions::Current,
        };
        Ok((bucket, Selection { prefix: options.prefix.clone().unwrap_or_default(), versions }))
    };
    buckets.into_iter().map(with_selection).collect()
}

fn count(object: &Object, output: &mut Output) {
    output.selected.add(object.version.size);
    output.progress(|output| format!("Listing: {}", output.selected));
}

/// The opened disks, and the buckets and objects to list or copy from them.
struct Job {
    archive: Archive,
    selected: Vec<(Bucket, Selection)>,
}

impl Job {
    /// The objects that a copy will attempt. The copy itself reports the unreadable ones.
    fn objects(&self) -> impl Iterator<Item = Object> {
        let listed =
            self.selected.iter().flat_map(|(bucket, selection)| self.archive.list(bucket, selection));
        listed.flatten().filter(|object| !object.version.is_marker())
    }

    fn metadata_problems(&self) -> impl Iterator<Item = Problem> {
        let in_buckets = self.selected.iter().flat_map(|(bucket, _)| self.archive.gaps(bucket));
        self.archive.bucket_problems().iter().cloned().chain(in_buckets)
    }

    fn copy<S: Sink>(&self, sink: &mut S) -> Result<(), S::Error> {
        self.archive.copy(&self.selected, sink)?;
        self.metadata_problems().try_for_each(|problem| sink.report(problem))
    }

    fn copy_to_files(&self, path: &Path, output: &mut Output) -> std::io::Result<()> {
        let mut files = Files::open(path, output)?;
        for object in self.objects() {
            files.reserve(&object);
            count(&object, files.output);
        }
        files.output.begin_copy();
        let copied = self.copy(&mut files).and(files.close());
        let (renamed, state) = (files.renamed_count, path.join(names::STATE_DIR));
        output.end_copy();
        output.field("renamed", &renamed.into());
        if renamed > 0 {
            output.text(&format!(
                "Paths that differ from their keys: {renamed}, listed in {}",
                state.join(files::RENAMED).display()
            ));
        }
        if output.problems > 0 {
            output
                .text(&format!("The problems are also listed in {}", state.join(files::PROBLEMS).display()));
        }
        copied
    }
}
