/**
 * Jobs that wait for the end of others: their parents, which can be of another type. A job becomes a child when it is added,
 * or when a dead one is asked for again; whoever ends a parent tells its children.
 *
 * 1. A job begins to wait only at a moment at which nobody waits for it: when it is new, or has ended. So there are no
 *    cycles. It waits only for jobs that are there.
 * 2. Who becomes a child reads the parent's row for conflict; who ends the parent writes it. So a child is in the family
 *    that is told, or finds the end itself.
 * 3. An end is told in its own transaction as far as that has room; of what is left there is a row, by which the rest is
 *    told in bounded transactions: by the process that committed the end, or by any that uses the parent's type.
 * 4. A child is told once of each parent: its row of the parent names the family that it waits in.
 * 5. The family is written in the parent's row, which versions that know nothing of it leave alone.
 * 6. What is damaged of a family holds nobody up: an entry that names no job is cleared, and one that names a job is enough
 *    to tell it.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { hash } from "node:crypto"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackOwn } from "../../encoding/codec.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { ParentNotFound, render } from "../definition/errors.ts"
import type { DependentsId, JobKeys } from "../definition/layout.ts"
import { elementToMapKey, type JobScope } from "../definition/model.ts"
import { MAX_BATCH_BYTES, AdaptiveBatchSize } from "./batchLimits.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { reportFailure } from "./failureEvents.ts"
import { writeJob, load, currentOrder, tryLoad } from "./indexes.ts"
import { type JobOutcome, loadOutcome, hasEnded, isValidOutcome, genericJobScope, readParent, readParents, writeParentOutcome, writeParent } from "./parents.ts"
import { type JobBody, isDependentsId, isIntegerAtLeast, truncateError, type ParentSummary, readData, type StoredJobRow } from "./row.ts"

/** Children that one transaction tells besides what else it does; the rest is told by others (3). */
const MAX_INLINE_DEPENDENTS = 100

/** Nobody is told any more by a transaction that has written so much. */
const MAX_INLINE_BYTES = 1_000_000

/** After a failure the next try waits for so long. */
const RETRY_DELAY_MILLIS = 250

const EMPTY = new Uint8Array(0)

/** What the key of a family's entry holds behind the type's prefix: its own name, the family, and whom it names. */
const DEPENDENT_KEY_ELEMENTS = 5

/** A job that has ended, and those who wait for it. */
interface EndedParent {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly dependentsId: DependentsId
  readonly outcome: JobOutcome
}

/** A job that another one is to wait for. */
export interface ParentRef {
  readonly type: Tuple.Element
  readonly id: Tuple.Element
}

/** As many as a number holds whole. */
const NONCE_BYTES = 6

/** Transactions that run at one time begin with one version: the mark tells their families apart. */
const newDependentsId = (jobScope: JobScope): Effect.Effect<DependentsId> =>
  Effect.map(currentOrder(jobScope), (version) => {
    const digest = hash("sha256", `${jobScope.tx.transactionId} ${jobScope.tx.nextUserVersion()}`, "buffer")
    return [version, digest.readUIntBE(0, NONCE_BYTES)] as const
  })

const sameDependentsId = (a: DependentsId | undefined, b: DependentsId): boolean => a !== undefined && a[0] === b[0] && a[1] === b[1]

/** A job waits for another one, which has not ended. */
const registerDependent = Effect.fnUntraced(
  function*(child: JobScope, id: Tuple.Element, index: number, parent: ParentRef, row: StoredJobRow) {
    const jobScope = genericJobScope(child.tx, parent.type)
    const dependentsId = row.dependentsId ?? (yield* newDependentsId(jobScope))
    if (row.dependentsId === undefined) {
      writeJob(jobScope, parent.id, row, { ...row, dependentsId })
      child.tx.set(jobScope.keys.dependentsId(parent.id), packValue(dependentsId))
    }
    child.tx.set(jobScope.keys.dependent(dependentsId, child.model.type, id), packValue(index))
    writeParent(child, id, index, { ...parent, dependentsId, state: "waiting", error: "" })
  }
)

/** A job waits for another one, or knows how it ended; succeeds with how, if it has. */
const linkToParent = Effect.fnUntraced(function*(child: JobScope, id: Tuple.Element, index: number, parent: ParentRef, row: StoredJobRow) {
  if (!hasEnded(row.state)) {
    yield* registerDependent(child, id, index, parent, row)
    return undefined
  }
  const { body, error, state } = row
  const outcome = yield* loadOutcome(genericJobScope(child.tx, parent.type), parent.id, row, { state, error, body })
  writeParentOutcome(child, id, index, { ...parent, dependentsId: undefined, state, error }, outcome)
  return outcome
})

/** The rows of jobs that a new one is to wait for; nothing is written. */
export const loadParentRows = (
  child: JobScope,
  id: Tuple.Element,
  parents: ReadonlyArray<ParentRef>
): Effect.Effect<ReadonlyArray<StoredJobRow>, ParentNotFound> =>
  Effect.forEach(
    parents,
    (parent) =>
      Effect.flatMap(load(genericJobScope(child.tx, parent.type), parent.id), (row) =>
        row !== undefined ? Effect.succeed(row) : Effect.fail(
          new ParentNotFound({ type: child.model.type, id, parentType: parent.type, parentId: parent.id })
        )),
    { concurrency: "unbounded" }
  )

/** A new job is added that waits for others, which were found: pending, or dead if it dies with one of them. */
export const addDependentJob = Effect.fnUntraced(function*(
  child: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  options: { readonly parents: ReadonlyArray<ParentRef>; readonly rows: ReadonlyArray<StoredJobRow>; readonly failsWithParent: boolean }
) {
  const { failsWithParent, parents, rows } = options
  let remaining = 0
  let deadReason: string | undefined
  for (const [index, parent] of parents.entries()) {
    const outcome = yield* linkToParent(child, id, index, parent, rows[index]!)
    if (outcome === undefined) remaining++
    if (outcome?.state === "dead") deadReason ??= formatParentFailure(parent, outcome)
  }
  const added = { ...row, parents: { count: parents.length, remaining, failsWithParent } }
  writeJob(child, id, undefined, added)
  if (failsWithParent && deadReason !== undefined) yield* markDead(child, id, added, deadReason)
})

/**
 * A job that has ended is asked for again: it waits for those of its parents that had not finished and have a run before
 * them now. Others stay what they were to it.
 */
export const relinkParents = Effect.fnUntraced(function*(
  child: JobScope,
  id: Tuple.Element,
  parents: ParentSummary
): Effect.fn.Return<ParentSummary> {
  let remaining = 0
  for (const parent of yield* readParents(child, id)) {
    if (parent.state === "finished") continue
    const row = parent.state === "waiting" ? undefined : yield* tryLoad(genericJobScope(child.tx, parent.type), parent.id)
    if (row === "unreadable" || (row === undefined && parent.state !== "waiting")) continue
    const { id: parentId, type } = parent
    const outcome = row === undefined ? undefined : yield* linkToParent(child, id, parent.index, { type, id: parentId }, row)
    if (outcome === undefined) remaining++
  }
  return { ...parents, remaining }
})

/** A job is gone: so is what it knew of its parents, and its place among their children. */
export const clearParentLinks = Effect.fnUntraced(function*(child: JobScope, id: Tuple.Element) {
  const { keys, model, tx } = child
  for (const { dependentsId, state: parentState, type } of yield* readParents(child, id)) {
    if (parentState === "waiting" && dependentsId !== undefined) {
      tx.clear(genericJobScope(tx, type).keys.dependent(dependentsId, model.type, id))
    }
  }
  const parents = keys.parentRange(id)
  tx.clearRange(parents.begin, parents.end)
  const data = keys.parentDataRange(id)
  tx.clearRange(data.begin, data.end)
})

/** A job has ended: `row` is that of its last run, or of its removal. What its type has follow comes first. */
export const propagateOutcome = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: { readonly state: JobOutcome["state"]; readonly error: string; readonly body: JobBody }
): Effect.Effect<void> => {
  const { onEnded } = jobScope.model
  const resolve = resolveDependents(jobScope, id, row, outcome)
  if (onEnded === undefined) return resolve
  const runHook = Effect.flatMap(
    readData(jobScope.tx, jobScope.keys, id, row),
    ({ data }) => onEnded(jobScope, id, data)
  )
  return Effect.andThen(runHook, resolve)
}

/** Tells those who wait for a job of its end. */
const resolveDependents = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: { readonly state: JobOutcome["state"]; readonly error: string; readonly body: JobBody }
): Effect.Effect<void> => {
  const { dependentsId } = row
  if (dependentsId === undefined) return Effect.void
  return Effect.flatMap(
    loadOutcome(jobScope, id, row, outcome),
    (outcome) => resolveCascade(jobScope.tx, { type: jobScope.model.type, id, dependentsId, outcome })
  )
}

/** A job whose row cannot be read is gone: who waits for it is found by its id. */
export const resolveDependentsOfDamaged = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<void> => {
  const { keys, model: { type }, tx } = jobScope
  return Effect.flatMap(tx.get(keys.dependentsId(id)), (bytes) => {
    const dependentsId: unknown = bytes === undefined ? undefined : Result.getOrUndefined(unpackOwn(bytes))
    const outcome: JobOutcome = { state: "removed", error: "", data: undefined }
    return isDependentsId(dependentsId) ? resolveCascade(tx, { type, id, dependentsId, outcome }) : Effect.void
  })
}

/** Tells of an end, and of those that follow from it, as far as there is room (3). */
const resolveCascade = Effect.fnUntraced(function*(tx: Attempt, first: EndedParent) {
  const worklist = [first]
  // grows: children that die have ended, too
  for (const ended of worklist) {
    tx.clear(genericJobScope(tx, ended.type).keys.dependentsId(ended.id))
    const batch = tx.size > MAX_INLINE_BYTES ? undefined : yield* resolveBatch(tx, ended, MAX_INLINE_DEPENDENTS, 0)
    worklist.push(...batch?.newlyDead ?? [])
    if (batch?.isDone !== true) yield* deferResolution(tx, ended)
  }
})

interface ResolvedBatch {
  readonly newlyDead: ReadonlyArray<EndedParent>
  /** Children that were told. */
  readonly resolved: number
  /** Children whose rows cannot be read: they stay. */
  readonly unreadable: number
  /** There are no others. */
  readonly isDone: boolean
}

/** Tells so many children, behind `skip` others. */
const resolveBatch = Effect.fnUntraced(function*(
  tx: Attempt,
  ended: EndedParent,
  limit: number,
  skip: number
): Effect.fn.Return<ResolvedBatch> {
  const { keys } = genericJobScope(tx, ended.type)
  const { begin, end } = keys.dependentRange(ended.dependentsId)
  const rows = yield* tx.getRange(begin, end, { limit: skip + limit + 1 })
  const children = rows.slice(skip, skip + limit).map((row) => decodeDependentEntry(tx, keys, row))
  yield* tx.prefetch(() =>
    children.flatMap(({ child, index = 0 }) =>
      child === undefined ? [] : [child.jobScope.keys.job(child.id), child.jobScope.keys.parent(child.id, index)]
    )
  )
  const newlyDead: Array<EndedParent> = []
  let resolved = 0
  let unreadable = 0
  for (const { child, index, key } of children) {
    if (child === undefined) tx.clear(key)
    const result = child === undefined ? undefined : yield* resolveDependent(child.jobScope, child.id, index, key, ended)
    if (result === "unreadable") unreadable++
    else resolved++
    if (typeof result === "object") newlyDead.push(result)
    if (tx.size > MAX_BATCH_BYTES) break
  }
  return { newlyDead, resolved, unreadable, isDone: skip + unreadable === 0 && resolved === rows.length }
})

/** Whom an entry of a family names, and what number its job has among what the child waits for, as far as it tells (6). */
const decodeDependentEntry = (tx: Attempt, keys: JobKeys, { key, value }: KeyValue) => {
  const elements = Result.getOrElse(Tuple.unpackResult(key, keys.prefix.length), () => [])
  const [type, id] = elements.slice(-2)
  const index = Result.getOrUndefined(unpackOwn(value))
  return {
    key,
    index: isIntegerAtLeast(index, 0) ? index : undefined,
    child: elements.length === DEPENDENT_KEY_ELEMENTS ? { jobScope: genericJobScope(tx, type!), id: id! } : undefined
  }
}

/** Tells a child; succeeds with its own end if it dies of it, and somebody waits for it. */
const resolveDependent = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  storedIndex: number | undefined,
  entry: Uint8Array,
  { outcome, dependentsId, id: parentId, type }: EndedParent
): Effect.fn.Return<EndedParent | "unreadable" | undefined> {
  const row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") return "unreadable"
  jobScope.tx.clear(entry)
  const { parents } = row ?? {}
  if (row === undefined || parents === undefined) return undefined
  const index = storedIndex ?? (yield* readParents(jobScope, id)).find((parent) => sameDependentsId(parent.dependentsId, dependentsId))?.index
  if (index === undefined) return undefined
  const stored = yield* readParent(jobScope, id, index)
  // the child was removed, and added anew, or told before (4)
  const isWaiting = stored === "damaged" || (stored?.state === "waiting" && sameDependentsId(stored.dependentsId, dependentsId))
  if (!isWaiting) return undefined
  writeParentOutcome(jobScope, id, index, { type, id: parentId, dependentsId, state: "waiting", error: "" }, outcome)
  if (row.state !== "pending" || parents.remaining === 0) return undefined
  if (parents.failsWithParent && outcome.state !== "finished") {
    return yield* markDead(jobScope, id, row, formatParentFailure({ type, id: parentId }, outcome))
  }
  const after: StoredJobRow = { ...row, parents: { ...parents, remaining: parents.remaining - 1 } }
  writeJob(jobScope, id, row, after.parents!.remaining === 0 ? yield* makeDue(jobScope, after) : after)
  return undefined
})

/** A job that waits for none any more: due now, unless its time is still to come. */
const makeDue = (jobScope: JobScope, row: StoredJobRow): Effect.Effect<StoredJobRow> => {
  const now = jobScope.tx.timeMillis
  return row.order === undefined && row.scheduledAt > now
    ? Effect.succeed(row)
    : Effect.map(currentOrder(jobScope), (order) => ({ ...row, order, scheduledAt: now }))
}

const formatParentFailure = ({ id, type }: ParentRef, { error, state }: JobOutcome): string => {
  const prefix = `it waited for job ${render(id)} of type ${render(type)}`
  // what waits for what waits: one reason holds the others, and must not grow with their number
  return state === "removed" ? `${prefix}, which was removed` : truncateError(`${prefix}, which died: ${error}`)
}

/** A waiting job dies of what it waited for; succeeds with its end, if somebody waits for it. */
const markDead = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  error: string
): Effect.fn.Return<EndedParent | undefined> {
  const { dependentsId } = row
  const after: StoredJobRow = {
    ...row,
    state: "dead",
    revision: row.revision + 1,
    order: undefined,
    endedAt: jobScope.tx.timeMillis,
    error,
    dependentsId: undefined
  }
  writeJob(jobScope, id, row, after)
  yield* reportFailure(jobScope, id, row, after, error)
  const outcome: JobOutcome = { state: "dead", error, data: undefined }
  return dependentsId === undefined ? undefined : { type: jobScope.model.type, id, dependentsId, outcome }
})

/** Writes down that an end has still to be told, and tells of it after the commit (3). */
const deferResolution = (tx: Attempt, { outcome, dependentsId, id, type }: EndedParent): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    const { keys } = genericJobScope(tx, type)
    tx.set(keys.outcome(dependentsId), packValue([Tuple.pack([id]), outcome.state, outcome.error, outcome.data ?? null]))
    deferredWrites(tx).notify(keys.changedWatchKey)
    tx.onCommit.push(() => startResolver(tx.keyspace as TenantRuntime, type, context))
    return Effect.void
  })

/** Ends that nobody has told yet of a type. */
export const hasUnresolvedOutcomes = ({ keys, tx }: Pick<JobScope, "keys" | "tx">): Effect.Effect<boolean> => {
  const { begin, end } = Tuple.range([], keys.outcomes)
  return Effect.map(tx.getRange(begin, end, { limit: 1, snapshot: true }), (rows) => rows.length > 0)
}

/** By tenant layer, the types of which this process tells, and whether there is more since. */
const activeResolvers = new WeakMap<object, Map<string, { needsRerun: boolean }>>()

/** Tells in the background of all ends of a type that are still to be told; a second start is no harm. */
export const startResolver = (
  tenant: TenantRuntime,
  type: Tuple.Element,
  context: Context.Context<never>
): void => {
  // who commits by other means than a tenant's layer leaves it to the monitors
  if (tenant.scope === undefined) return
  const byType = activeResolvers.get(tenant) ?? new Map<string, { needsRerun: boolean }>()
  activeResolvers.set(tenant, byType)
  const mapKey = elementToMapKey(type)
  const running = byType.get(mapKey)
  if (running !== undefined) {
    running.needsRerun = true
    return
  }
  const resolver = { needsRerun: true }
  byType.set(mapKey, resolver)
  const pass = Effect.suspend(() => {
    resolver.needsRerun = false
    return resolveStoredOutcomes(tenant, type)
  })
  const loop = Effect.ensuring(
    Effect.repeat(pass, { while: () => resolver.needsRerun }),
    Effect.sync(() => byType.delete(mapKey))
  )
  Effect.runForkWith(context)(Effect.forkIn(Effect.interruptible(loop), tenant.scope))
}

/** Where telling of the rest stands: behind this end, or behind so many children of the next one. */
interface ResolverCursor {
  readonly after: Uint8Array
  readonly skip: number
}

/** Tells of each end what is left of it. What always fails is passed over, so that others are not held up. */
const resolveStoredOutcomes = Effect.fnUntraced(function*(tenant: TenantRuntime, type: Tuple.Element) {
  const batchSize = new AdaptiveBatchSize()
  let cursor: ResolverCursor | undefined = { after: EMPTY, skip: 0 }
  while (cursor !== undefined) {
    const current: ResolverCursor = cursor
    cursor = yield* Effect.matchCauseEffect(
      transact(tenant, resolveNextBatch(type, current, batchSize.jobs)),
      {
        onSuccess: (next) => {
          batchSize.recordSuccess()
          return Effect.succeed(next)
        },
        onFailure: (cause) => {
          const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error
          const isStuck = batchSize.jobs === 1 && error?.isRetryable !== true
          batchSize.recordFailure(batchSize.jobs)
          return Effect.as(
            Effect.andThen(
              logWarning(
                `jobs of type ${render(type)}: telling those who wait for their end failed, trying again`,
                cause
              ),
              Effect.sleep(RETRY_DELAY_MILLIS)
            ),
            isStuck ? { ...current, skip: current.skip + 1 } : current
          )
        }
      }
    )
  }
})

/** One transaction of it; succeeds with where to go on. */
const resolveNextBatch = (type: Tuple.Element, { after, skip }: ResolverCursor, limit: number) =>
  Effect.flatMap(CurrentAttempt, (tx) =>
    Effect.gen(function*() {
      const { keys } = genericJobScope(tx, type)
      const range = Tuple.range([], keys.outcomes)
      const begin = after.length === 0 ? range.begin : Bytes.next(after)
      const [item] = yield* tx.getRange(begin, range.end, { limit: 1 })
      if (item === undefined) return undefined
      const ended = decodeOutcomeRecord(type, item.key.subarray(keys.outcomes.length), item.value)
      if (ended === undefined) return { after: item.key, skip: 0 }
      const { newlyDead, isDone, unreadable, resolved } = yield* resolveBatch(tx, ended, limit, skip)
      for (const deadJob of newlyDead) yield* resolveCascade(tx, deadJob)
      if (isDone) tx.clear(item.key)
      return isDone || resolved + unreadable === 0 ? { after: item.key, skip: 0 } : { after, skip: skip + unreadable }
    }))

/** `undefined` for bytes that are no such row. */
const decodeOutcomeRecord = (type: Tuple.Element, packedFamily: Uint8Array, value: Uint8Array): EndedParent | undefined => {
  const dependentsId = Result.getOrUndefined(Tuple.unpackResult(packedFamily))
  const fields = Result.getOrUndefined(unpackOwn(value))
  if (!isDependentsId(dependentsId) || !Array.isArray(fields) || !(fields[0] instanceof Uint8Array)) return undefined
  const [packedId, state, error, data] = fields
  const id = Result.getOrUndefined(Tuple.unpackResult(packedId))?.[0]
  if (id === undefined || !isValidOutcome(state, error) || !(data === null || data instanceof Uint8Array)) return undefined
  return { type, id, dependentsId, outcome: { state, error, data: data ?? undefined } }
}
