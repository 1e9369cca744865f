/**
 * Copies a tenant from one store to another. Keys and values are copied byte for byte, under the target's prefix.
 *
 * A copy takes many transactions, so it has no single snapshot. If a forgotten process handled a message during the
 * copy, the target could have both the message and its effect, or neither. The checksums detect this.
 *
 * 1. The source's checksum is computed first. After the copy, both the source and the target must have that checksum,
 *    so a concurrent write on either side makes the copy fail.
 * 2. Each batch is committed together with a checkpoint, from which an interrupted copy resumes if neither side has
 *    changed. Verification removes the checkpoint. Every commit has a read conflict on the checkpoint, so a delayed
 *    commit that arrives after its own retry writes nothing.
 * 3. A target with other contents is cleared only on request, after confirmation and after every check. Only the
 *    target's own keys are cleared, because tenants below its path have other prefixes.
 * 4. Versionstamps are copied unchanged. Later commits in the target must therefore get greater versionstamps than any
 *    that the source assigned, or new messages would sort before old ones. The target's version is advanced, or the
 *    copy is refused.
 * 5. The audit trail is part of the verified contents, so the copy's own records wait in the checkpoint. The commit that
 *    removes the checkpoint appends them to the target's trail.
 *
 * A *versionstamp* is the store's increasing number of a commit, which keys contain to order a queue. The *audit trail*
 * is the tenant's list of who has changed what. A *run* is one invocation of the `copy` command.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { randomBytes } from "node:crypto"
import type { Backend, Mutation } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { retryIdempotent } from "../../../backend/shared/retries.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { copyKey } from "../../../store/keys/layout.ts"
import { Probe } from "../../../store/keys/processTables.ts"
import { AuditRecord, AuditRecords, LAST_ROWS, numberAfter } from "../../../store/monitoring/auditRows.ts"
import { INSTANCE_ID_BYTES } from "../../../store/table/limits.ts"
import { pauseKey } from "../../../store/tenant/workGate.ts"
import { AttemptCommitRequest } from "../../../store/transaction/attempt/commitRequest.ts"
import type { Operator } from "../../admin/audit/auditedMutation.ts"
import {
  contentRanges,
  digestTenant,
  forEachBatch,
  inTransaction,
  isEmpty,
  readDurably,
  type TenantDigest,
  totalBytes
} from "./tenantScan.ts"

/** The source or target of a copy: a tenant in a store. `name` identifies it in messages. */
export interface CopyEndpoint {
  readonly backend: Backend["Service"]
  readonly path: ReadonlyArray<string>
  readonly name: string
}

/** The current phase of a copy and its progress. */
export interface CopyProgress {
  readonly phase: "counting" | "resuming" | "copying" | "reading" | "verifying"
  readonly rows: number
  readonly bytes: number
  /** Undefined while `counting` and `resuming`. */
  readonly totalRows: number | undefined
}

/** The copy was refused or failed verification. `message` says what to do. */
export class CopyFailed extends Schema.TaggedError<CopyFailed>("effect-dgen/CopyFailed")("CopyFailed", {
  message: Schema.String
}) {}

/** A source or target tenant that exists, with its key prefix. */
interface OpenEndpoint extends CopyEndpoint {
  readonly prefix: Uint8Array
}

type CopyError = BackendError | CopyFailed

/** The source's name and checksum, and the last key that was copied, in hexadecimal. */
const Checkpoint = Schema.fromJsonString(Schema.Struct({
  from: Schema.String,
  checksum: Schema.String,
  lastKey: Schema.String,
  /** An audit record for each run that has changed the target. */
  runs: Schema.optionalKey(Schema.Array(AuditRecord))
}))
type Checkpoint = typeof Checkpoint.Type

/** The checkpoint must fit in one value. Beyond this number, it keeps the first runs and the latest. */
const MAX_RECORDED_RUNS = 20

const RESTART_ADVICE = "use --restart to delete the target's contents and start again"

const failCopy = (message: string) => Effect.fail(new CopyFailed({ message }))

const open = (endpoint: CopyEndpoint): Effect.Effect<OpenEndpoint, BackendError> =>
  Effect.map(endpoint.backend.directory.open(endpoint.path), (prefix) => ({ ...endpoint, prefix }))

/** Opens a tenant without creating it. */
const openIfExists = (endpoint: CopyEndpoint): Effect.Effect<OpenEndpoint | undefined, BackendError> =>
  Effect.flatMap(
    endpoint.backend.directory.exists?.(endpoint.path) ?? Effect.succeed(true),
    (exists) => exists ? open(endpoint) : Effect.undefined
  )

const get = ({ backend }: CopyEndpoint, key: Uint8Array) => readDurably(backend, (driver) => driver.get(key))

/** Commits mutations with a read conflict on one key, so that a commit which arrives after its own retry fails. */
const commit = (
  { backend }: CopyEndpoint,
  mutations: ReadonlyArray<Mutation>,
  conflict: Uint8Array
): Effect.Effect<void, BackendError> => {
  const request = new AttemptCommitRequest(mutations, [singleKeyRange(conflict)], [])
  return Effect.asVoid(inTransaction(backend, (driver) => driver.commit(request, () => {})))
}

/** Opens the source without creating it. Fails if the tenant is missing, empty or an unfinished copy. */
export const openSource = Effect.fnUntraced(function*(from: CopyEndpoint): Effect.fn.Return<OpenEndpoint, CopyError> {
  const source = yield* openIfExists(from)
  if (source === undefined || (yield* isEmpty(source.backend, source.prefix))) {
    return yield* failCopy(
      `${from.name} is empty or does not exist: check the store and the path with \`effect-dgen tenants list\``
    )
  }
  if ((yield* get(source, copyKey(source.prefix))) !== undefined) {
    return yield* failCopy(`${from.name} is an unfinished copy: finish that copy first, or copy its source`)
  }
  return source
})

/** The checksums cannot detect a process that is idle during the copy. Only a pause keeps it from working afterwards. */
export const isPaused = (source: OpenEndpoint): Effect.Effect<boolean, BackendError> =>
  Effect.map(get(source, pauseKey(source.prefix)), (value) => value !== undefined)

/**
 * Returns whether the source and target are in the same store and one path starts with the other.
 *
 * Comparing store strings is not enough, because links, host aliases and poolers give one store many names. This
 * function writes a random key through the target's connection and reads it through the source's connection.
 *
 * The random key is in the range of per-process keys. It is therefore not part of the tenant's contents, and is cleaned
 * up if this process crashes.
 */
const overlaps = Effect.fnUntraced(
  function*(source: OpenEndpoint, to: CopyEndpoint): Effect.fn.Return<boolean, BackendError> {
    if (source.path.slice(0, to.path.length).some((name, index) => name !== to.path[index])) return false
    const sourceViaTarget = yield* openIfExists({ ...to, path: source.path })
    if (sourceViaTarget === undefined || !Tuple.equalsBytes(sourceViaTarget.prefix, source.prefix)) return false
    const key = Probe.in(sourceViaTarget.prefix, [randomBytes(INSTANCE_ID_BYTES)]).prefix
    return yield* Effect.ensuring(
      Effect.andThen(
        commit(sourceViaTarget, [{ op: "set", key, value: Uint8Array.of(1) }], key),
        Effect.map(get(source, key), (value) => value !== undefined)
      ),
      Effect.ignore(commit(sourceViaTarget, [{ op: "clear", key }], key))
    )
  }
)

/** Determines whether the target is empty, contains an unfinished copy, or has other contents. */
const inspectTarget = Effect.fnUntraced(
  function*(to: CopyEndpoint): Effect.fn.Return<"empty" | "occupied" | Checkpoint, BackendError> {
    const target = yield* openIfExists(to)
    if (target === undefined) return "empty"
    const stored = yield* get(target, copyKey(target.prefix))
    if (stored === undefined) return (yield* isEmpty(target.backend, target.prefix)) ? "empty" : "occupied"
    return Result.getOrElse(Schema.decodeResult(Checkpoint)(Buffer.from(stored).toString()), () => "occupied" as const)
  }
)

/** The progress of a copy: the rows and bytes copied so far, and the last copied key without its tenant prefix. */
interface CopyPosition {
  readonly rows: number
  readonly bytes: number
  readonly lastKey: Uint8Array | undefined
}

const START: CopyPosition = { rows: 0, bytes: 0, lastKey: undefined }

/** Returns the position to resume from. Fails unless the target contains exactly the first rows of the same source. */
const resume = Effect.fnUntraced(function*(
  source: OpenEndpoint,
  target: OpenEndpoint,
  checkpoint: Checkpoint,
  expected: TenantDigest,
  progress: (rows: number, bytes: number) => Effect.Effect<void>
): Effect.fn.Return<CopyPosition, CopyError> {
  const refuse = (reason: string) =>
    failCopy(
      `${target.name} contains an unfinished copy of ${checkpoint.from} that cannot be resumed, ${reason}: ${RESTART_ADVICE}`
    )
  if (checkpoint.from !== source.name) return yield* refuse(`because the source is now ${source.name}`)
  if (checkpoint.checksum !== expected.checksum) return yield* refuse("because the source's contents have changed")
  const lastKey = Bytes.fromHex(checkpoint.lastKey)
  const copied = yield* digestTenant(target, progress)
  const original = yield* digestTenant(source, progress, lastKey)
  if (copied.checksum !== original.checksum) return yield* refuse("because the target has been written to since")
  return { ...copied, lastKey }
})

/** Advances the target's version past the source's, so that new messages sort after the copied ones, or fails. */
const advanceTargetVersion = (from: CopyEndpoint, to: CopyEndpoint): Effect.Effect<void, BackendError | CopyFailed> =>
  Effect.gen(function*() {
    const readVersion = (backend: Backend["Service"]) => inTransaction(backend, (driver) => driver.readVersion)
    const sourceVersion = yield* readVersion(from.backend)
    if (to.backend.advanceVersion !== undefined) return yield* retryIdempotent(to.backend.advanceVersion(sourceVersion))
    const version = yield* readVersion(to.backend)
    if (version >= sourceVersion) return
    return yield* failCopy(
      `${to.name} is at version ${version}, behind ${from.name}, so new messages would sort before ` +
        `queued ones. Advance the cluster first: fdbcli --exec "advanceversion ${sourceVersion}"`
    )
  })

const setCheckpoint = (target: OpenEndpoint, checkpoint: Checkpoint): Mutation => ({
  op: "set",
  key: copyKey(target.prefix),
  value: new TextEncoder().encode(Schema.encodeSync(Checkpoint)(checkpoint))
})

/** Replaces the target's contents with a checkpoint. */
const clear = (target: OpenEndpoint, checkpoint: Checkpoint): Effect.Effect<void, BackendError> => {
  const ranges = contentRanges(target.prefix).map((range): Mutation => ({ op: "clearRange", ...range }))
  return commit(target, [...ranges, setCheckpoint(target, checkpoint)], copyKey(target.prefix))
}

/** Removes the checkpoint, and appends its runs to the audit trail. The last run has succeeded. */
const finish = Effect.fnUntraced(function*(target: OpenEndpoint, runs: ReadonlyArray<AuditRecord>, rows: number) {
  const records = AuditRecords.in(target.prefix, [])
  const { begin, end } = records.bounds()
  const lastRows = yield* readDurably(target.backend, (driver) => driver.getRange(begin, end, LAST_ROWS))
  const firstNumber = numberAfter(records.decode(lastRows))
  const success = { outcome: "succeeded", result: rows, endedMillis: yield* Clock.currentTimeMillis } as const
  const appends = runs.map((run, index): Mutation => ({
    op: "set",
    key: records.pack([firstNumber + index]),
    value: AuditRecords.value.encode(run === runs.at(-1) ? { ...run, ...success } : run)
  }))
  const key = copyKey(target.prefix)
  yield* commit(target, [...appends, { op: "clear", key }], key)
})

/** Copies the rows after `start` in batches. Each batch is committed together with a checkpoint. */
const writeBatches = (
  source: OpenEndpoint,
  target: OpenEndpoint,
  checkpoint: Checkpoint,
  start: CopyPosition,
  progress: (rows: number, bytes: number) => Effect.Effect<void>
): Effect.Effect<void, BackendError> =>
  Effect.suspend(() => {
    let { bytes, rows } = start
    const key = copyKey(target.prefix)
    return forEachBatch(source.backend, source.prefix, { after: start.lastKey }, (batch) => {
      rows += batch.length
      bytes += totalBytes(batch)
      const lastKey = Bytes.toHex(batch[batch.length - 1]!.key)
      const mutations = batch.map((row): Mutation => ({
        op: "set",
        key: Bytes.concat(target.prefix, row.key),
        value: row.value
      }))
      mutations.push(setCheckpoint(target, { ...checkpoint, lastKey }))
      return Effect.andThen(commit(target, mutations, key), () => progress(rows, bytes))
    })
  })

/**
 * Copies and verifies a tenant, and returns its size and checksum. With `restart`, `confirm` runs before the target's
 * contents are deleted. With `operator`, the copy is recorded in the target's audit trail.
 */
export const copy = Effect.fnUntraced(function*<E = never>(
  from: CopyEndpoint,
  to: CopyEndpoint,
  { operator, progress, restart }: {
    readonly operator?: Operator
    readonly restart: false | { readonly confirm: Effect.Effect<void, E> }
    readonly progress: (progress: CopyProgress) => Effect.Effect<void>
  }
): Effect.fn.Return<TenantDigest, CopyError | E> {
  const source = yield* openSource(from)
  if (yield* overlaps(source, to)) {
    return yield* failCopy(
      `${from.name} and ${to.name} overlap: they are in one store, and one path starts with the other. ` +
        "Choose another --to or --to-tenant"
    )
  }
  const targetState = yield* inspectTarget(to)
  const mustClear = restart !== false && targetState !== "empty"
  if (mustClear) yield* restart.confirm
  else if (targetState === "occupied") {
    return yield* failCopy(`${to.name} is not empty: choose another path, or ${RESTART_ADVICE}`)
  }

  const report = (phase: CopyProgress["phase"], totalRows: number | undefined) => (rows: number, bytes: number) =>
    progress({ phase, rows, bytes, totalRows })
  const expected = yield* digestTenant(source, report("counting", undefined))
  // The source may have been emptied while the confirmation was pending.
  if (expected.rows === 0) {
    return yield* failCopy(`${from.name} was emptied during the copy: stop all processes that use it`)
  }
  yield* advanceTargetVersion(from, to)
  const target = yield* open(to)
  const earlierRuns = typeof targetState === "string" ? [] : targetState.runs ?? []
  const runs = earlierRuns.slice(0, MAX_RECORDED_RUNS - 1)
  if (operator !== undefined) {
    const input = { from: source.name, ...mustClear && { restart: "true" } }
    const startedMillis = yield* Clock.currentTimeMillis
    runs.push({ ...operator, operation: "copy", input, startedMillis, outcome: "started" })
  }
  const checkpoint: Checkpoint = { from: source.name, checksum: expected.checksum, lastKey: "", runs }
  if (mustClear) yield* clear(target, checkpoint)
  const start = mustClear || typeof targetState === "string"
    ? START
    : yield* resume(source, target, targetState, expected, report("resuming", undefined))
  yield* writeBatches(source, target, checkpoint, start, report("copying", expected.rows))

  for (const [side, phase] of [[source, "reading"], [target, "verifying"]] as const) {
    const actual = yield* digestTenant(side, report(phase, expected.rows))
    if (actual.checksum === expected.checksum) continue
    return yield* failCopy(
      `${side.name} has ${actual.rows} rows with checksum ${actual.checksum}, but the source had ${expected.rows} with ` +
        `${expected.checksum} before the copy: another process wrote to the source or the target. Stop it, and ${RESTART_ADVICE}`
    )
  }
  yield* finish(target, runs, expected.rows)
  return expected
})
