// Stands in for the part of GitHub that its self-hosted runner talks to, so that tests can give a
// job to the real program. Prints its URL, and ends when its stdin closes. Tests steer it in JSON:
//
//   POST /_test/config {name}          -> {config}, for ACTIONS_RUNNER_INPUT_JITCONFIG
//   POST /_test/actions {name, files}     an action to download; the name is owner/name@ref
//   POST /_test/jobs {…}               -> {id}; the fields are those that `jobMessage` reads
//   POST /_test/jobs/ID/cancel            as the button on the run's page
//   GET  /_test/jobs/ID[?wait=STATE]   -> {state, runner, conclusion, log, annotations, steps}
//   GET  /_test/calls                  -> what actions have asked of artifacts and the cache
import { execFileSync } from "node:child_process";
import { createHash, generateKeyPairSync, randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { buffer } from "node:stream/consumers";

const STATES = ["queued", "running", "done"];
const POLL_MS = 50_000;
const runners = new Map(); // by client id
const jobs = new Map();
const actions = new Map(); // by owner/name@ref
const blobs = new Map();
const calls = [];
const changes = new EventEmitter().setMaxListeners(0);

function refuse(status, message) {
  throw Object.assign(new Error(message), { status });
}

/** The first truthy result of `look`, or nothing once the signal has fired. */
async function until(look, signal) {
  while (!signal.aborted) {
    const found = look();
    if (found) return found;
    await once(changes, "change", { signal }).catch(() => {});
  }
}

const encode = (value, encoding = "base64") => Buffer.from(JSON.stringify(value)).toString(encoding);
const mapValues = (object, change) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key, change(value)]));

// ---- Registrations

// The runner needs a real key to sign with. No signature is checked, so one serves them all.
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });

function register(name) {
  const clientId = randomUUID();
  runners.set(clientId, { name, token: randomUUID() });
  const { n: modulus, e: exponent, d, p, q, dp, dq, qi: inverseQ } = key;
  const files = {
    ".runner": {
      agentId: runners.size,
      agentName: name,
      ephemeral: true,
      disableUpdate: true,
      workFolder: "_work",
      gitHubUrl: "https://github.com/org",
      // With both the same, the runner skips the older service that the first would name.
      serverUrl: `${base}/broker/`,
      serverUrlV2: `${base}/broker/`,
      useV2Flow: true,
    },
    ".credentials": { scheme: "OAuth", data: { clientId, authorizationUrl: `${base}/token` } },
    ".credentials_rsaparams": mapValues({ modulus, exponent, d, p, q, dp, dq, inverseQ }, (number) =>
      Buffer.from(number, "base64url").toString("base64"),
    ),
  };
  return encode(mapValues(files, encode));
}

function accessToken({ raw }) {
  const claims = new URLSearchParams(raw.toString()).get("client_assertion").split(".")[1];
  const runner = runners.get(JSON.parse(Buffer.from(claims, "base64url")).sub);
  // A registration is good for one job.
  if (!runner || runner.job?.state === "done") refuse(400, "invalid_client");
  return { access_token: runner.token, token_type: "JWT", expires_in: 3600 };
}

const bearer = (among, { token }) =>
  [...among.values()].find((one) => one.token === token) ?? refuse(401, "unknown token");

// ---- A job in the runner's terms

/** A piece of a workflow file. Of expressions it knows only those that fill a whole value. */
function template(value) {
  if (value === undefined || value === null) return undefined;
  if (Array.isArray(value)) return { type: 1, seq: value.map(template) };
  if (typeof value === "object") {
    const given = Object.entries(value).filter(([, item]) => item !== undefined && item !== null);
    return { type: 2, map: given.map(([name, item]) => ({ key: template(name), value: template(item) })) };
  }
  const expr = /^\$\{\{(.*)\}\}$/.exec(value)?.[1];
  return expr ? { type: 3, expr } : { type: 0, lit: String(value) };
}

/** A value that expressions can read. */
function context(value) {
  if (Array.isArray(value)) return { t: 1, a: value.map(context) };
  if (value === null || typeof value !== "object") return value;
  return { t: 2, d: Object.entries(value).map(([k, v]) => ({ k, v: context(v) })) };
}

function reference(uses) {
  if (!uses) return { type: "script" };
  if (uses.startsWith("docker://")) return { type: "containerRegistry", image: uses.slice("docker://".length) };
  const [name, ref] = uses.split("@");
  return { type: "repository", repositoryType: "GitHub", name, ref };
}

function stepMessage(step, index) {
  // It is the service that makes a condition without a status function depend on success.
  const condition = step.if ?? "success()";
  const hasStatus = /\b(always|cancelled|failure|success)\(/.test(condition);
  return {
    type: "action",
    id: randomUUID(),
    name: `step${index + 1}`,
    contextName: step.id ?? `step${index + 1}`,
    reference: reference(step.uses),
    condition: hasStatus ? condition : `success() && (${condition})`,
    timeoutInMinutes: step.timeout_minutes && { type: 6, num: step.timeout_minutes },
    environment: template(step.env),
    inputs: template(step.uses ? step.with : { script: step.run, shell: step.shell }),
  };
}

function jobMessage({ id, planId, token, spec }) {
  const github = {
    server_url: "https://github.com",
    api_url: "https://api.github.com",
    repository: spec.repository,
    repository_owner: spec.repository.split("/")[0],
    run_id: String(spec.run_id),
    run_number: "1",
    run_attempt: String(spec.run_attempt ?? 1),
    workflow: "test",
    actor: "someone",
    sha: "1".repeat(40),
    ref: spec.ref,
    base_ref: spec.base_ref ?? "",
    event_name: spec.event_name,
    event: spec.event ?? {},
  };
  const variables = {
    "system.github.job": "job",
    "system.github.token": "a-token-for-nothing",
    "system.github.launch_endpoint": base,
    "system.github.results_endpoint": base,
    "DistributedTask.AllowRunnerContainerHooks": spec.container_hooks ?? true,
    actions_uses_cache_service_v2: true,
  };
  const endpoint = {
    name: "SystemVssConnection",
    url: `${base}/run/`,
    authorization: { scheme: "OAuth", parameters: { AccessToken: token } },
    data: { ResultsServiceUrl: `${base}/` },
  };
  return {
    messageType: "RunnerJobRequest",
    plan: { planId, planType: "actions", version: 12 },
    timeline: { id: planId },
    jobId: id,
    jobName: "job",
    jobDisplayName: "job",
    resources: { endpoints: [endpoint] },
    variables: mapValues(variables, (value) => ({ value: String(value) })),
    contextData: mapValues({ github, inputs: {}, vars: {}, needs: {}, strategy: {}, matrix: null }, context),
    environmentVariables: spec.env ? [template(spec.env)] : [],
    jobContainer: template(spec.container),
    jobServiceContainers: template(spec.services),
    steps: spec.steps.map(stepMessage),
  };
}

// ---- The life of a job

function queue(spec) {
  const [id, planId] = [randomUUID(), randomUUID()];
  // The artifact library reads the two ids out of the token.
  const parts = [{ typ: "JWT", alg: "HS256" }, { scp: `Actions.Results:${planId}:${id}` }, randomUUID()];
  const token = parts.map((part) => encode(part, "base64url")).join(".");
  jobs.set(id, { id, planId, token, spec, state: "queued", logs: new Set() });
  return { id };
}

function nextMessage(runner) {
  const message = (messageType, body) => ({ messageId: Date.now(), messageType, body: JSON.stringify(body) });
  if (runner.job?.cancelWanted) {
    runner.job.cancelWanted = false;
    return message("JobCancellation", { jobId: runner.job.id, timeout: "00:05:00" });
  }
  // The runner polls on while it works, and must not be offered a second job.
  const job = !runner.job && [...jobs.values()].find((one) => !one.runner);
  if (!job) return undefined;
  runner.job = job;
  job.runner = runner.name;
  return message("RunnerJobRequest", { runner_request_id: job.id, run_service_url: `${base}/run/` });
}

function poll(request) {
  const runner = bearer(runners, request);
  setTimeout(() => request.waiting.abort(), POLL_MS);
  return until(() => nextMessage(runner), request.waiting.signal);
}

const jobOf = (id) => jobs.get(id) ?? refuse(404, "no such job");

function acquire(request) {
  const job = bearer(runners, request).job ?? refuse(404, "no job was offered");
  job.state = "running";
  return jobMessage(job);
}

async function report({ query, waiting }, id) {
  const job = jobOf(id);
  await until(() => STATES.indexOf(job.state) >= STATES.indexOf(query.get("wait")), waiting.signal);
  const { conclusion = null, annotations = [], stepResults = [] } = job.result ?? {};
  return {
    state: job.state,
    runner: job.runner ?? null,
    conclusion,
    // A step's log comes only when the step has ended.
    log: [...job.logs].map((name) => blobs.get(name) ?? "").join("").replaceAll("\uFEFF", ""),
    annotations: [...annotations, ...stepResults.flatMap((step) => step.annotations ?? [])],
    steps: stepResults.map(({ name, conclusion }) => ({ name, conclusion })),
  };
}

// ---- Logs, actions, artifacts and the cache

// Clients add to the query, and Azure's wants an account and a container before the name.
const blobUrl = (name) => `${base}/blobs/container/${name}?sig=none`;

function putBlob({ raw, query }, name) {
  const before = query.get("comp") === "appendblock" ? [blobs.get(name)] : [];
  blobs.set(name, Buffer.concat([...before, raw]));
}

function receiver(request, method) {
  const job = bearer(jobs, request);
  if (!method.startsWith("Get")) return { ok: true };
  const name = `${method}-${request.json().step_backend_id ?? job.id}`;
  if (method === "GetStepLogsSignedBlobURL") job.logs.add(name);
  const url = blobUrl(name);
  const urls = { logs_url: url, summary_url: url, diag_logs_url: url };
  return { ...urls, blob_storage_type: "BLOB_STORAGE_TYPE_AZURE", soft_size_limit: 1 << 20 };
}

function addAction({ name, files }) {
  const folder = mkdtempSync(join(tmpdir(), "action-"));
  try {
    for (const [path, text] of Object.entries(files)) {
      const file = join(folder, "top", path);
      mkdirSync(dirname(file), { recursive: true });
      writeFileSync(file, text, { mode: 0o755 });
    }
    const tarball = execFileSync("tar", ["-czf", "-", "-C", folder, "top"], { maxBuffer: Infinity });
    const sha = createHash("sha1").update(tarball).digest("hex");
    blobs.set(sha, tarball);
    actions.set(name, sha);
  } finally {
    rmSync(folder, { recursive: true });
  }
}

function resolveActions(request) {
  bearer(jobs, request);
  const found = request.json().actions.map(({ action, version }) => {
    const name = `${action}@${version}`;
    const sha = actions.get(name) ?? refuse(422, `no action ${name}`);
    return [name, { name: action, resolved_name: action, resolved_sha: sha, version, tar_url: blobUrl(sha) }];
  });
  return { actions: Object.fromEntries(found) };
}

const TOOLKIT = {
  "ArtifactService/CreateArtifact": () => ({ ok: true, signed_upload_url: blobUrl(randomUUID()) }),
  "ArtifactService/FinalizeArtifact": () => ({ ok: true, artifact_id: String(calls.length) }),
  "CacheService/GetCacheEntryDownloadURL": () => ({ ok: false }),
  "CacheService/CreateCacheEntry": () => ({ ok: false }),
};

function toolkit(request, call) {
  // Refused calls count too: a test may want to show that none came here at all.
  calls.push(call);
  bearer(jobs, request);
  return TOOLKIT[call]?.() ?? refuse(404, `no method ${call}`);
}

// ---- HTTP

const ROUTES = [
  ["POST /_test/config", ({ json }) => ({ config: register(json().name) })],
  ["POST /_test/actions", ({ json }) => addAction(json())],
  ["POST /_test/jobs", ({ json }) => queue(json())],
  ["POST /_test/jobs/([^/]+)/cancel", (_, id) => void (jobOf(id).cancelWanted = true)],
  ["GET /_test/jobs/([^/]+)", report],
  ["GET /_test/calls", () => calls],
  ["POST /token", accessToken],
  ["POST /broker/session", (request) => bearer(runners, request) && { sessionId: randomUUID() }],
  ["DELETE /broker/session", () => {}],
  ["GET /broker/message", poll],
  ["POST /run/acquirejob", acquire],
  ["POST /run/renewjob", () => ({ lockedUntil: new Date(Date.now() + 3_600_000) })],
  ["POST /run/completejob", ({ json }) => void Object.assign(jobOf(json().jobId), { state: "done", result: json() })],
  ["POST /actions/build/.+/runnerresolve/actions", resolveActions],
  ["POST /twirp/results.services.receiver.Receiver/(.+)", receiver],
  ["POST /twirp/.+/WorkflowStepsUpdate", () => ({ ok: true })],
  ["POST /twirp/github.actions.results.api.v1.(.+)", toolkit],
  ["PUT /blobs/container/(.+)", putBlob],
  ["GET /blobs/container/(.+)", (_, name) => blobs.get(name) ?? refuse(404, "no such blob")],
].map(([pattern, handle]) => [new RegExp(`^${pattern}$`), handle]);

async function route(incoming, waiting) {
  const { pathname, searchParams: query } = new URL(incoming.url, base);
  const line = `${incoming.method} ${pathname}`;
  const [pattern, handle] = ROUTES.find(([one]) => one.test(line)) ?? refuse(404, `no route ${line}`);
  const raw = await buffer(incoming);
  const json = () => JSON.parse(new TextDecoder().decode(raw));
  const token = incoming.headers.authorization?.replace(/^Bearer /i, "");
  return handle({ raw, json, query, token, waiting }, ...pattern.exec(line).slice(1));
}

const server = createServer(async (incoming, response) => {
  // A poll whose runner has hung up must not take a job with it.
  const waiting = new AbortController();
  response.on("close", () => waiting.abort());
  const send = (status, body) => response.writeHead(status, { "content-type": "application/json" }).end(body);
  try {
    const answer = await route(incoming, waiting);
    if (incoming.method === "PUT") send(201);
    else if (incoming.method === "GET" && !answer) send(202); // a poll that found nothing
    else send(200, Buffer.isBuffer(answer) ? answer : JSON.stringify(answer ?? {}));
  } catch (error) {
    if (!error.status) console.error(incoming.url, error);
    send(error.status ?? 500, JSON.stringify({ error: error.message }));
  }
  changes.emit("change");
});
// Closing idle connections would race with the runner's reuse of them.
server.keepAliveTimeout = 0;
await once(server.listen(0, "127.0.0.1"), "listening");
const base = `http://127.0.0.1:${server.address().port}`;
console.log(base);
process.stdin.on("end", () => process.exit()).resume();
