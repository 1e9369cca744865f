// Enforces the layering of src: a module may import, types included, only from its own layer and from lower ones, and
// imports must not form a cycle. docs/decisions/0001-layers.md explains the rule and where new code belongs.
//
//   node scripts/layers.mjs          checks the imports
//   node scripts/layers.mjs --draw   also prints the layers, highest first
import { readdirSync, readFileSync, statSync } from "node:fs"
import { dirname, join, relative, resolve } from "node:path"

/** Each layer is a folder or a module of src, with a description. The lowest layer is first. */
const LAYERS = [
  ["internal/encoding/tuple", "order-preserving tuple encoding and key ranges"],
  ["Tuple.ts", "public API: tuples"],
  ["internal/diagnostics", "formatting of values and errors as safe, bounded text"],
  ["internal/encoding", "byte helpers, MessagePack, counters, schema codecs and redaction masks"],
  ["internal/recurrence", "occurrences of intervals and cron expressions, time zones"],
  ["internal/base/runtime/effectInternals.ts", "values that Effect does not export"],
  ["internal/telemetry", "logs, spans, metrics and internal error reports"],
  ["internal/runtime", "clocks, timers and helpers that depend on how Effect runs fibers"],
  ["BackendError.ts", "public API: store errors"],
  ["Backend.ts", "public API: the contract that every backend implements"],
  ["internal/backend/shared", "helpers shared by several backends"],
  ["internal/backend/embedded", "in-process MVCC, conflict detection and watches for memory and SQLite"],
  ["internal/simulation", "fault injection, seeded randomness and virtual time"],
  ["internal/backend/sqlite", "SQLite backend"],
  ["internal/backend/foundationdb", "FoundationDB backend"],
  ["internal/backend/postgres", "PostgreSQL backend"],
  ["MemoryBackend.ts", "public API: memory backend"],
  ["SqliteBackend.ts", "public API: SQLite backend"],
  ["FoundationDbBackend.ts", "public API: FoundationDB backend"],
  ["internal/transaction", "retry loop, attempts, overlay, commit markers, strict mode and watches"],
  ["Transaction.ts", "public API: transaction operations"],
  ["internal/store/table/limits.ts", "limits of stored values"],
  ["internal/table", "typed tables: declared keys, row codecs and paging"],
  ["internal/tenant", "tenant key layout, pending replies, enqueue batching and the process heartbeat"],
  ["Tenant.ts", "public API: tenants"],
  ["internal/backend/postgres/userTransaction", "caller-managed PostgreSQL transactions"],
  ["PostgresBackend.ts", "public API: PostgreSQL backend"],
  ["internal/state", "storing a state as keys: storage plan, diff, read and merge"],
  ["StateCodec.ts", "public API: state codecs"],
  ["internal/queue/spaces.ts", "the key spaces of servers and definitions"],
  ["internal/queue", "durable queue and dead letters"],
  ["DgenQueue.ts", "public API: queues"],
  ["internal/queue/notificationLog.ts", "notifying hosts of work"],
  ["internal/queue/readyIndex.ts", "ready markers of hosted servers"],
  ["internal/queue/inbox.ts", "enqueuing a message for a server, without its definition"],
  ["internal/jobs/definition", "options, key layout and errors of a job type"],
  ["internal/jobs/storage", "job rows, indexes, state machine, dependents and rate limits"],
  ["internal/jobs/operations", "transaction effects on jobs, listing and bulk operations"],
  ["internal/jobs/maintenance", "per-type runtime, rescuer and cleaner"],
  ["internal/jobs/subscriptions", "subscribing to a job and waiting for it"],
  ["internal/jobs/worker", "claiming, running and completing jobs; lease renewal"],
  ["internal/jobs/schedules", "cron schedules"],
  ["Jobs.ts", "public API: jobs"],
  ["internal/server/definition", "server definitions, outcomes, errors and public types"],
  ["Protocol.ts", "public API: message protocols (browser-safe)"],
  ["internal/proxy/definition", "proxy options, and errors with their HTTP statuses"],
  ["DgenProxy.ts", "public API: RPC and HTTP definitions (browser-safe)"],
  ["internal/server/storage", "server key layout, header, manifest, idempotency records and the alarm index"],
  ["internal/server/timers/storage.ts", "the tables of timers"],
  ["internal/server/indexes", "secondary indexes: entries, queries and the backfill"],
  ["internal/server/metrics.ts", "server metrics"],
  ["internal/server/client", "clients: enqueuing messages, delivering and awaiting replies"],
  ["DgenClient.ts", "public API: clients that only send messages"],
  ["internal/server/events", "event logs: emitting, reading, following and retention"],
  ["internal/server/dispatch", "invoking one handler: purity and actions"],
  ["internal/server/recovery", "delivery attempts, requeuing and breaking locks"],
  ["internal/server/lifecycle", "listing, terminating and killing servers"],
  ["internal/server/timers", "storing, setting and firing timers"],
  ["internal/server/idempotency", "deduplicating messages by idempotency key"],
  ["internal/server/outbox", "durable actions: a transactional outbox built on jobs"],
  ["internal/server/pipeline", "the message pipeline: applying messages and writing their result"],
  ["internal/server/transactional", "calls inside the caller's transaction"],
  ["internal/server/consumer", "consumer, batches, direct messages, locked handlers and the handle"],
  ["internal/server/host", "hosted servers: membership, placement, activations and the run queue"],
  ["internal/server/projections", "projections: their leases, cursors and the delivery of batches"],
  ["internal/server", "option validation and assembly of a definition's service"],
  ["DgenServer.ts", "public API: servers"],
  ["internal/adapters/persistence/layout.ts", "the keys of Effect's persistence interfaces"],
  ["internal/workflows", "the workflow engine: executions, runs and activities"],
  ["DgenWorkflow.ts", "public API: workflows"],
  ["internal/persistence", "stores for Effect's persisted queues, key-value stores, caches and rate limiters"],
  ["DgenPersistence.ts", "public API: Effect's persistence interfaces"],
  ["internal/proxy/server", "forwarding RPC and HTTP requests to servers"],
  ["DgenProxyServer.ts", "public API: RPC and HTTP handlers"],
  ["internal/promise", "running clients as promises and async iterators"],
  ["promise", "public API: clients for code that does not use Effect"],
  ["internal/tools/admin", "admin operations, which work without the application's definitions"],
  ["internal/tools/admin/check", "consistency check: orphaned keys, wrong counters and missing index entries"],
  ["Admin.ts", "public API: admin operations"],
  ["internal/tools/dashboard/api", "the dashboard's authorization, request parsing and shared response types"],
  ["internal/tools/dashboard/pages", "the queries and mutations of each dashboard page"],
  ["internal/tools/dashboard", "the dashboard's routes and statistics (the browser code is in dashboard/)"],
  ["Dashboard.ts", "public API: dashboard"],
  ["testing", "public API: test helpers and the simulator"],
  ["internal/conformance", "the conformance tests that every backend must pass"],
  ["driver", "public API: helpers and conformance tests for third-party backends"],
  ["internal/tools/cli", "command-line interface"],
  ["index.ts", "generated re-export of every public module"]
]

const root = "src"
const walk = (folder) =>
  readdirSync(folder).flatMap((name) => {
    const path = join(folder, name)
    return statSync(path).isDirectory() ? walk(path) : path.endsWith(".ts") ? [path] : []
  })

const pathInSrc = (file) => relative(root, file).split("\\").join("/")

/** The index of a module's layer, or -1. A folder's layer does not include its subfolders. */
const layerOf = (file) => {
  const path = pathInSrc(file)
  return LAYERS.findIndex(([layer]) => path === layer || dirname(path) === layer)
}

const RELATIVE_IMPORT = /(?:\bfrom|\bimport)\s*\(?\s*"(\.{1,2}\/[^"]+)"/g
/** Importing the package by its own name would bypass the layer check. */
const SELF_IMPORT = /(?:\bfrom|\bimport)\s*\(?\s*"(effect-dgen(?:\/[^"]*)?)"/g
/**
 * Matches the helpers that treat a key prefix as raw bytes. They are restricted because one packed name can be a byte
 * prefix of another (see internal/base/encoding/tuple/ranges.ts).
 */
const RAW_PREFIX = /\b(?:strinc|endOfRawPrefix|hasRawPrefix)\b/
/** The modules that may use raw prefixes, because they handle directory prefixes or a user's raw bytes. */
const RAW_PREFIX_USERS = new Set([
  "internal/base/encoding/tuple/ranges.ts",
  "Tuple.ts",
  "internal/backend/shared/directory.ts",
  "internal/backend/shared/formatMarker.ts",
  "internal/backend/postgres/partitions.ts",
  "internal/tools/cli/tenantScan.ts"
])
/** Matches accesses that depend on Effect's internals. Only internal/runtime and the simulator may use them. */
const EFFECT_INTERNALS = new RegExp(
  [
    /\b_root\b|\.effect \?\?|\bEffectable\b|\.currentOpCount\b|\bimplements Scheduler\./,
    /Context\.get\(Context\.empty\(\)|[!=]== systemClock\b/,
    /(?<!readonly )["`](?:~effect|effect\/rpc\/Rpc)\//
  ].map(({ source }) => source).join("|")
)
/** Comments are removed because their examples contain import statements. */
const withoutComments = (text) => text.replace(/\/\*[\s\S]*?\*\//g, "").replace(/^\s*\/\/.*$/gm, "")
const importsOf = (file, text) =>
  Array.from(text.matchAll(RELATIVE_IMPORT), ([, path]) => relative(".", resolve(dirname(file), path)))

const problems = []
const files = walk(root)
const sources = new Map(files.map((file) => [file, withoutComments(readFileSync(file, "utf8"))]))
const imports = new Map(files.map((file) => [file, importsOf(file, sources.get(file))]))

for (const [name] of LAYERS) {
  if (!files.some((file) => LAYERS[layerOf(file)]?.[0] === name)) {
    problems.push(`Layer ${name} has no modules: remove it from scripts/layers.mjs`)
  }
}
for (const [file, text] of sources) {
  for (const [, name] of text.matchAll(SELF_IMPORT)) {
    problems.push(`${file} imports ${name}: use a relative path instead`)
  }
  const internal = /^internal\/(?:runtime|simulation)\//.test(pathInSrc(file)) ? null : EFFECT_INTERNALS.exec(text)
  if (internal !== null) {
    problems.push(`${file} depends on Effect's internals (${internal[0]}): move the access to internal/runtime`)
  }
  if (RAW_PREFIX.test(text) && !RAW_PREFIX_USERS.has(pathInSrc(file))) {
    problems.push(
      `${file} treats a key prefix as raw bytes: use endOf, subtree or inSubtree from internal/base/encoding/tuple/ranges.ts`
    )
  }
}
for (const [file, targets] of imports) {
  const layer = layerOf(file)
  if (layer < 0) {
    problems.push(`${file} belongs to no layer: add it or its folder to scripts/layers.mjs`)
    continue
  }
  for (const target of targets) {
    const targetLayer = layerOf(target)
    if (!imports.has(target)) problems.push(`${file} imports ${target}, which does not exist`)
    else if (targetLayer > layer) {
      problems.push(`${file} (${LAYERS[layer][0]}) imports from a higher layer: ${target} (${LAYERS[targetLayer][0]})`)
    }
  }
}

// Depth-first search for import cycles.
const visited = new Set()
const stack = []
const visit = (file) => {
  if (visited.has(file)) return
  const cycleStart = stack.indexOf(file)
  if (cycleStart >= 0) {
    problems.push(`Import cycle: ${[...stack.slice(cycleStart), file].join(" -> ")}`)
    return
  }
  stack.push(file)
  for (const target of imports.get(file) ?? []) visit(target)
  stack.pop()
  visited.add(file)
}
for (const file of files) visit(file)

/** Prints the lines of each folder without comments, imports and blank lines, so that growth is seen. */
const printCodeLines = () => {
  const counts = new Map()
  for (const [file, text] of sources) {
    const folder = /^(internal\/[^/]+|[^/]+)\//.exec(pathInSrc(file))?.[1] ?? "public modules"
    const lines = text.replace(/^import\b[^"]*"[^"]*"/gm, "").split("\n").filter((line) => line.trim() !== "").length
    for (const name of [folder, "total"]) counts.set(name, (counts.get(name) ?? 0) + lines)
  }
  console.log("\nLines of code")
  for (const [name, lines] of [...counts].sort((a, b) => a[1] - b[1])) {
    console.log(`${name.padEnd(24)}${String(lines).padStart(7)}`)
  }
}

if (process.argv.includes("--draw")) {
  const width = Math.max(...LAYERS.map(([name]) => name.length))
  for (const [name, description] of LAYERS.toReversed()) console.log(`${name.padEnd(width)}  ${description}`)
  printCodeLines()
}
for (const problem of problems) console.error(problem)
if (problems.length > 0) process.exit(1)
