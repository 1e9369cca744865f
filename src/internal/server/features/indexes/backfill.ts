/**
 * Adds the servers that a secondary index lacks, in the background, so that an index can be added to a running
 * application. Otherwise queries would miss every server that gets no further message. A server is indexed if its
 * header, the row with its state's version, lists the index. The loop visits three kinds of server:
 *
 * - those that are older than the index, which one scan of all servers finds;
 * - those with a _mark_, a row that asks for a visit. Older code that lacks the index writes one when it changes a
 *   state;
 * - those with a stored _problem_: a duplicate key, invalid keys or an unreadable state.
 *
 * Owner: the scope of a host whose definition has indexes. Every such host runs the loop. Hosts that work at the same
 * time repeat some reads, but index each server once.
 *
 * 1. Each server is indexed in its own transaction, so a large or busy server delays no other. The transaction leaves
 *    the state and its version unchanged, so caches stay valid.
 * 2. A server whose transaction keeps failing gets or keeps a mark, and is tried again later.
 * 3. The loop waits for a change of the catalog (the stored list of indexes), for a new mark or problem, and for a
 *    change of the servers involved in the first `WATCHED_PROBLEMS` problems, which may repair them. Other problems are
 *    examined again whenever the loop wakes.
 * 4. Retrying problems takes at most a tenth of the time. Time lost to an outage or a pause does not count.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { backgroundLoop, jitteredMillis } from "../../../base/background/backgroundLoop.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { forkScopedClean } from "../../../base/platform/asyncContext.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { recordMetric, startCounters } from "../../../base/telemetry/defects.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import * as Metrics from "../../../base/telemetry/metrics.ts"
import { traced } from "../../../base/telemetry/tracing.ts"
import { monotonicTimeMillis } from "../../../base/time/clock.ts"
import { getIndexKeys, hash } from "../../../queue/readyIndex.ts"
import { addIdleCheck, type IdleCheck } from "../../../store/tenant/idleChecks.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { isStoreFailure } from "../../../store/transaction/failures/failures.ts"
import { runTransaction, transact } from "../../../store/transaction/retries/retryLoop.ts"
import { type WatchLoop, withWatchLoop } from "../../../store/watches/watchLoop.ts"
import type { IndexVersion } from "../../definition/model/indexes.ts"
import type { Definition } from "../../definition/model/model.ts"
import { invalidOption } from "../../definition/options/parse.ts"
import { freezeDeep } from "../../state/freeze.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import { isHostedTuid } from "../../storage/layout/tuid.ts"
import * as Header from "../../storage/rows/header.ts"
import { decodeHeader, readState } from "../../storage/state/state.ts"
import { writeHeader } from "../../storage/state/stateWrite.ts"
import { readPending } from "./reader.ts"
import { readTuids, scanServers, type ServerRows } from "./scan.ts"
import * as Storage from "./storage.ts"
import { IndexWriter } from "./writer.ts"

/** Number of transaction attempts for one server, after which it is tried again later. */
const MAX_ATTEMPTS = 4

/** The delay before failed transactions are tried again. It doubles while they keep failing. */
const MIN_RETRY_MILLIS = 100
const MAX_RETRY_MILLIS = 5_000

/** Number of problems per index whose servers are watched. */
const WATCHED_PROBLEMS = 8

/** The delay after retrying problems, as a multiple of the time that it took. */
const DELAY_FACTOR = 9

/** Caps the measured time per page of problems, so that an outage during a retry does not cause a long delay (4). */
const MAX_PAGE_MILLIS = 5_000

const MAX_PROBLEM_CHARS = 1_000

const backfilled = Metrics.counter("effect_dgen_index_backfills_total", "Servers that a host indexed in the background")

const problems = Metrics.counter(
  "effect_dgen_index_problems_total",
  "Servers that a host could not index, by kind: duplicate, invalidKeys or unreadableState"
)

const makeCounters = (labels: Metrics.Labels) => ({
  backfilled: Metrics.series(backfilled, labels),
  ...Metrics.seriesByLabel(problems, labels, "kind", Storage.PROBLEM_KINDS)
})

/** The result of one server's transaction. A problem is returned only if it is new. */
type Visit = "indexed" | "unchanged" | "failed" | Storage.IndexProblem

/** Indexes a stored server for all indexes of the definition. Returns the problem for the index `id`, if it has one. */
const indexStoredServer = Effect.fnUntraced(
  function*(definition: Definition, keys: ServerKeys, id: string, headerBytes: Uint8Array, catalog: Storage.Catalog) {
    const tx = yield* CurrentAttempt
    const header = yield* decodeHeader(headerBytes)
    const read = yield* Effect.result(readState(definition, keys, header))
    if (Result.isSuccess(read)) {
      // An index's function must fail here if it would fail for the frozen state after a handler.
      const stored = { state: freezeDeep(read.success.state) }
      return yield* new IndexWriter({ definition, keys }, tx, header, stored).backfill(catalog, id)
    }
    if (header.indexes === undefined) writeHeader(tx, keys, { ...header, indexes: [] })
    return yield* read.failure
  },
  Effect.catch((error) => Effect.succeed<Storage.IndexProblem>({ kind: "unreadableState", text: error.message }))
)

/** The transaction that indexes one server, or records its problem. */
const visitServer = Effect.fnUntraced(function*(definition: Definition, keys: ServerKeys, id: string) {
  const tx = yield* CurrentAttempt
  const entries = new Storage.ServerEntries(tx, keys, id)
  const skipped = Storage.SkippedServers.of(entries.layout)
  const [catalog, headerBytes, mark, problemRow, isSkipped] = yield* allReads([
    Storage.readCatalog(tx, definition.name),
    // A snapshot read, so that the visit does not conflict with the messages of a busy server, which have already
    // indexed it. The read conflict is added below if the server is not indexed.
    tx.get(keys.header, "snapshot"),
    tx.get(entries.markKey),
    Storage.IndexProblems.of(entries.layout).read(tx, [keys.tuid]),
    skipped.has(tx, [keys.tuid])
  ])
  const isIndexed = Header.tryDecode(headerBytes)?.indexes?.includes(id) === true
  const hasPendingRows = mark !== undefined || problemRow !== undefined || isSkipped
  const needsIndexing = headerBytes !== undefined && !isIndexed
  if (!Storage.isActive(catalog, id)) return "unchanged"
  if (!hasPendingRows && !needsIndexing) return "unchanged"
  if (!isIndexed) tx.addReadConflict(singleKeyRange(keys.header))
  const finding = headerBytes && (yield* indexStoredServer(definition, keys, id, headerBytes, catalog))
  if (finding === undefined) {
    if (hasPendingRows) entries.clearPending()
    return needsIndexing ? "indexed" : "unchanged"
  }
  if (mark !== undefined || tx.hasSet(entries.markKey)) tx.clear(entries.markKey)
  // A server whose keys cannot be computed is listed as skipped, so that queries know that the index lacks it.
  if (finding.kind !== "duplicate" && !isIndexed && !isSkipped) skipped.set(tx, [keys.tuid], null)
  const problem = { ...finding, text: sanitizeText(finding.text, MAX_PROBLEM_CHARS) }
  const known = problemRow?.value
  // A host that cannot read the state must not replace the finding of a host that can.
  if (known !== undefined && problem.kind === "unreadableState") return "unchanged"
  const isKnown = known?.kind === problem.kind && Tuple.compare(known.holder ?? [], problem.holder ?? []) === 0
  if (isKnown) return "unchanged"
  entries.setProblem(problem)
  return problem
})

/** The background work for one index. */
class Backfill {
  readonly #tenant: TenantRuntime
  readonly #definition: Definition
  readonly #index: IndexVersion
  readonly #layout: Storage.IndexLayout
  /** A visit indexes its server for all indexes, so the backfills of one host alternate, page by page. */
  readonly #mutex: Semaphore.Semaphore
  /** The monotonic time before which problems are not retried. */
  #retryAtMillis = -Infinity
  /** Number of consecutive passes in which a transaction failed. */
  #failures = 0
  #isBusy = false

  constructor(tenant: TenantRuntime, definition: Definition, index: IndexVersion, mutex: Semaphore.Semaphore) {
    this.#mutex = mutex
    this.#tenant = tenant
    this.#definition = definition
    this.#index = index
    this.#layout = Storage.IndexSpace.at(tenant.prefix, [definition.name, index.id])
  }

  get run(): Effect.Effect<never> {
    const options = { component: "hosts", name: `${this.#definition.name}: indexing "${this.#index.name}"` } as const
    const setBusy = ({ isBusy }: { readonly isBusy: boolean }) =>
      Effect.sync(() => {
        this.#isBusy = isBusy
      })
    return withWatchLoop(this.#tenant, (loop) => {
      const step = setBusy({ isBusy: true }).pipe(
        Effect.andThen(this.#step(loop)),
        Effect.ensuring(setBusy({ isBusy: false }))
      )
      return backgroundLoop(options, loop.iterate(this.#tenant.gate.whenOpen(step)))
    })
  }

  /**
   * Reports unfinished work to code that waits until the tenant is idle. Servers with problems are not reported,
   * because they stay as they are until a state changes.
   */
  get idleCheck(): IdleCheck {
    const { name } = this.#definition
    return Effect.map(
      runTransaction(this.#tenant, (tx) => readPending(tx, name, this.#index.id, 1, "snapshot")),
      ({ reason }) =>
        reason === "backfill" || reason === "unindexed" || this.#isBusy
          ? [`${name}: the index "${this.#index.name}" has servers to index`]
          : []
    )
  }

  #step(loop: WatchLoop): Effect.Effect<void, BackendError> {
    return Effect.gen({ self: this }, function*() {
      const work = yield* runTransaction(this.#tenant, (tx) => this.#findWork(tx, loop))
      if (work === undefined) return
      if (work.needsScan) {
        yield* scanServers(this.#tenant, this.#definition.name, this.#index.id, {
          isWanted: (catalog) => Storage.isActive(catalog, this.#index.id),
          visit: (tuids) => this.#mutex.withPermit(Effect.flatMap(this.#unindexed(tuids), (rest) => this.#visit(rest)))
        })
      }
      if (work.needsScan || work.hasMarks) yield* this.#visitAll(Storage.IndexMarks.of(this.#layout), loop)
      if (!work.hasProblems) return
      const startMillis = yield* monotonicTimeMillis
      if (startMillis < this.#retryAtMillis) return loop.wakeAfter(this.#retryAtMillis - startMillis)
      const pages = yield* this.#visitAll(Storage.IndexProblems.of(this.#layout), loop)
      const endMillis = yield* monotonicTimeMillis
      this.#retryAtMillis = endMillis + DELAY_FACTOR * Math.min(endMillis - startMillis, pages * MAX_PAGE_MILLIS)
    })
  }

  /** Registers the index if a drop or a restore has removed it, and watches for work. */
  #findWork(tx: Attempt, loop: WatchLoop) {
    const layout = this.#layout
    loop.watch(tx, Storage.Catalogs.prefixOf(getIndexKeys(tx.prefix, this.#definition.name)))
    loop.watch(tx, Storage.IndexWatchKey.prefixOf(layout))
    return Effect.gen({ self: this }, function*() {
      if (!Storage.isActive(yield* Storage.registerIndexes(tx, this.#definition), this.#index.id)) return undefined
      const [needsScan, hasMarks, problemRows] = yield* allReads([
        Storage.Backfills.of(layout).has(tx, [], "snapshot"),
        Storage.IndexMarks.of(layout).has(tx, [], "snapshot"),
        Storage.IndexProblems.of(layout).range(tx, { limit: WATCHED_PROBLEMS, snapshot: true })
      ])
      for (const { key, rawKey, value } of problemRows) {
        loop.watch(tx, rawKey)
        // The `holder` of a duplicate key is the other server that has that key.
        for (const tuid of [key?.[0], value?.holder]) {
          if (isHostedTuid(tuid)) loop.watch(tx, this.#keysOf(tuid!).header)
        }
      }
      return { needsScan, hasMarks, hasProblems: problemRows.length > 0 }
    })
  }

  #keysOf(tuid: Tuple.Tuple): ServerKeys {
    return new ServerKeys(this.#tenant.prefix, tuid, this.#definition)
  }

  /** Returns the servers that are not indexed. One transaction reads all their headers. */
  #unindexed(tuids: ReadonlyArray<Tuple.Tuple>): Effect.Effect<ReadonlyArray<Tuple.Tuple>, BackendError> {
    return Effect.map(
      runTransaction(
        this.#tenant,
        (tx) => allReads(tuids.map((tuid) => tx.get(this.#keysOf(tuid).header, "snapshot")))
      ),
      (headers) => tuids.filter((_, i) => Header.tryDecode(headers[i])?.indexes?.includes(this.#index.id) !== true)
    )
  }

  /**
   * Visits all servers that have a mark, or all that have a problem, and returns the number of pages. Schedules a retry
   * if a transaction fails.
   */
  #visitAll(servers: ServerRows, loop: WatchLoop): Effect.Effect<number, BackendError> {
    return Effect.gen({ self: this }, function*() {
      let isComplete = true
      let pages = 0
      let after: Tuple.Tuple | undefined
      do {
        const page = yield* runTransaction(this.#tenant, (tx) => readTuids(tx, servers, after))
        const failed = yield* this.#mutex.withPermit(this.#visit(page.tuids))
        if (failed.length > 0) isComplete = false
        after = page.next
        pages++
      } while (after !== undefined)
      this.#failures = isComplete ? 0 : this.#failures + 1
      const delayMillis = Math.min(MAX_RETRY_MILLIS, MIN_RETRY_MILLIS * 2 ** (this.#failures - 1))
      if (!isComplete) loop.backOff(yield* jitteredMillis(delayMillis))
      return pages
    })
  }

  /** Runs the transactions of some servers, and reports their results. Returns the servers whose transaction failed. */
  #visit(tuids: ReadonlyArray<Tuple.Tuple>): Effect.Effect<ReadonlyArray<ServerKeys>, BackendError> {
    if (tuids.length === 0) return Effect.succeed([])
    const attributes = { server: this.#definition.name, index: this.#index.name }
    // Hosts that visit the same page start at different servers, so they share the work instead of conflicting.
    const start = hash(this.#tenant.instance) % tuids.length
    const servers = [...tuids.slice(start), ...tuids.slice(0, start)].map((tuid) => this.#keysOf(tuid))
    const run = Effect.gen({ self: this }, function*() {
      const visits = yield* Effect.forEach(servers, (keys) => this.#visitOne(keys), { concurrency: "unbounded" })
      const counters = makeCounters(attributes)
      yield* recordMetric(counters.backfilled, visits.filter((visit) => visit === "indexed").length)
      const found = visits.filter((visit) => typeof visit === "object")
      for (const { kind } of found) yield* recordMetric(counters[kind], 1)
      if (found.length > 0) {
        const others = found.length > 1 ? ` (and ${found.length - 1} more servers)` : ""
        yield* logWarning(
          `${attributes.server} ${servers[visits.indexOf(found[0]!)]!.tuidText}${others}: has a problem in the ` +
            `index "${attributes.index}": ${found[0]!.text}. Run "indexes problems" to list all such servers`
        )
      }
      return servers.filter((_, i) => visits[i] === "failed")
    })
    return traced(run, () => ({
      name: `backfill ${attributes.server}.${attributes.index}`,
      root: true,
      attributes: { ...attributes, servers: tuids.length }
    }))
  }

  #visitOne(keys: ServerKeys): Effect.Effect<Visit, BackendError> {
    const { id } = this.#index
    const run = transact(this.#tenant, visitServer(this.#definition, keys, id), { maxAttempts: MAX_ATTEMPTS })
    return Effect.catch(run, (error): Effect.Effect<Visit, BackendError> => {
      if (isStoreFailure(error)) return Effect.fail(error)
      const text = `${this.#definition.name} ${keys.tuidText}: indexing failed and will be retried`
      return Effect.as(error.reason._tag === "Conflict" ? Effect.void : logWarning(text, error), "failed")
    })
  }
}

/** Registers a host's indexes. Fails if the catalog cannot accept one of them. */
export const registerHostIndexes = Effect.fnUntraced(function*(tx: Attempt, definition: Definition) {
  if (definition.indexes.length === 0) return
  const catalog = yield* Storage.registerIndexes(tx, definition)
  const refused = definition.indexes.find(({ id }) => !catalog.some((registered) => registered.id === id))
  if (refused === undefined) return
  const problem = `cannot be registered: ${Storage.registrationProblem(catalog, refused)}`
  return yield* invalidOption(definition.name, "indexes", problem)
})

/** Runs the background work of a definition's indexes until the scope closes. */
export const startBackfills = Effect.fnUntraced(function*(tenant: TenantRuntime, definition: Definition) {
  const mutex = yield* Semaphore.make(1)
  for (const index of definition.indexes) {
    yield* startCounters(makeCounters({ server: definition.name, index: index.name }))
    const backfill = new Backfill(tenant, definition, index, mutex)
    yield* addIdleCheck(tenant, backfill.idleCheck)
    yield* forkScopedClean(backfill.run)
  }
})
