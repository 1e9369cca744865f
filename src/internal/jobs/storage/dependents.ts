/**
 * Implements `dependsOn`: a job, the dependent or child, waits until its parents have ended. The parents can be of
 * other job types. A job begins to wait when it is added, or when it is requeued after it was dead.
 *
 * Nothing polls for that. The child registers in the table `Dependents` of each parent, and has one row for each parent
 * in its own table `Parents` (`parents.ts`). The transaction that ends a parent _resolves_ the registered children: it
 * writes its outcome to their rows, and a child that has no other parent to wait for becomes due.
 *
 * A parent can be removed and added again with the same id, and the new job must not resolve the children of the old
 * one. Children therefore register under a `DependentsId`, which the parent gets with its first child.
 *
 * 1. A job starts waiting only while no other job waits for it, or for parents that wait for nothing. Cycles are
 *    therefore impossible. A job can wait only for jobs that exist.
 * 2. Adding a child reads the parent's row with a read conflict, and ending the parent writes that row. Otherwise the
 *    parent could end and find no children just before the child commits, and the child would wait forever.
 * 3. The transaction that ends a parent resolves as many children as fit. If some remain, it stores an _outcome record_
 *    in `Outcomes`, and a background resolver handles the rest in bounded transactions. The resolver runs in the
 *    committing process, or in any process that uses the parent's type.
 * 4. A child is resolved once per parent: only while its row for that parent says `"waiting"` with that `DependentsId`.
 * 5. The `DependentsId` is stored in the parent's job row. A library version that does not know the field treats the
 *    row as damaged and does not modify it.
 * 6. A damaged entry in `Dependents` blocks nothing. If its key identifies no job, the entry is cleared. If its key
 *    identifies a job, that job is resolved even when the value is unreadable.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { hash } from "node:crypto"
import type * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { ParentNotFound } from "../definition/errors.ts"
import type { DependentsId } from "../definition/layout.ts"
import { elementToMapKey, genericJobScope, type JobScope, loopOptions, sameElement } from "../definition/model.ts"
import { MAX_BATCH_BYTES, runBatches } from "./batchLimits.ts"
import { hasEndedCancelled, prepareHints } from "./cancelHints.ts"
import { currentOrder } from "./commitOrder.ts"
import { type JobEnding, sendContinuation } from "./continuations.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { reportFailure } from "./failureEvents.ts"
import { isWaiting, writeJob } from "./indexes.ts"
import { loadWithoutLease, tryLoad } from "./load.ts"
import { type ParentFailure, toParentFailure } from "./parentFailure.ts"
import {
  deadOutcome,
  Dependents,
  DependentsIds,
  digestOfId,
  hasEnded,
  type JobOutcome,
  loadOutcome,
  Outcomes,
  ParentData,
  type ParentRef,
  Parents,
  readParents,
  ResultReaders,
  writeParent,
  writeParentOutcome
} from "./parents.ts"
import { type ParentSummary, readData, type StoredJobRow } from "./row.ts"

/** Maximum number of dependents per parent that the transaction ending the parent resolves. */
const MAX_INLINE_DEPENDENTS = 100

/** Transaction size, in bytes, above which all remaining dependents are left to the background resolver. */
const MAX_INLINE_BYTES = 1_000_000

/** A job that has ended and has dependents to resolve. */
interface EndedParent extends ParentRef {
  readonly dependentsId: DependentsId
  readonly outcome: JobOutcome
}

/** Nonce size in bytes. Six bytes always fit in a safe integer. */
const NONCE_BYTES = 6

/** Creates a `DependentsId`. Concurrent transactions can share a read version, so a nonce makes the id unique. */
const newDependentsId = (jobScope: JobScope): Effect.Effect<DependentsId> =>
  Effect.map(jobScope.tx.readVersion, (version) => {
    const digest = hash("sha256", `${jobScope.tx.transactionId} ${jobScope.tx.nextUserVersion()}`, "buffer")
    return [Number(version), digest.readUIntBE(0, NONCE_BYTES)] as const
  })

const sameDependentsId = (a: DependentsId | undefined, b: DependentsId): boolean =>
  a !== undefined && a[0] === b[0] && a[1] === b[1]

/**
 * Links a job to the parent at position `index` among its parents. If the parent has ended, copies its outcome to the
 * job and returns that outcome. Otherwise registers the job as a dependent and returns `undefined`. `row` is the
 * parent's.
 */
const linkToParent = Effect.fnUntraced(
  function*(child: JobScope, id: Tuple.Element, index: number, parent: ParentRef, row: StoredJobRow) {
    const jobScope = genericJobScope(child.tx, parent.type)
    const { addedAt, body, error, state } = row
    if (hasEnded(state)) {
      const outcome = yield* loadOutcome(jobScope, parent.id, row, {
        state,
        error,
        body,
        isCancelled: hasEndedCancelled(row)
      })
      writeParentOutcome(child, id, index, { ...parent, addedAt }, outcome)
      return outcome
    }
    const dependentsId = row.dependentsId ?? (yield* newDependentsId(jobScope))
    if (row.dependentsId === undefined) {
      writeJob(jobScope, parent.id, row, { ...row, dependentsId })
      DependentsIds.of(jobScope.keys).set(child.tx, [parent.id], dependentsId)
    }
    Dependents.of(jobScope.keys).set(child.tx, [...dependentsId, child.model.type, id], index)
    writeParent(child, id, index, { ...parent, addedAt, dependentsId, state: "waiting", error: "" })
    return undefined
  }
)

/**
 * Loads the rows of a new job's parents, or fails with `ParentNotFound`. Writes nothing. A job cannot name its own id
 * as a parent, even if it replaces an ended job with that id.
 */
export const loadParentRows = (
  child: JobScope,
  id: Tuple.Element,
  parents: ReadonlyArray<ParentRef>
): Effect.Effect<ReadonlyArray<StoredJobRow>, ParentNotFound> =>
  allReads(parents.map((parent) =>
    Effect.filterOrFail(
      sameElement(parent.type, child.model.type) && sameElement(parent.id, id)
        ? Effect.undefined
        : loadWithoutLease(genericJobScope(child.tx, parent.type), parent.id, "row"),
      (row) => row !== undefined,
      () => new ParentNotFound({ type: child.model.type, id, parentType: parent.type, parentId: parent.id })
    )
  ))

/**
 * Adds a job with the parents that `loadParentRows` loaded. The job is pending, unless `failsWithParent` is set and a
 * parent is already dead. In that case the job is dead too.
 */
export const addDependentJob = Effect.fnUntraced(function*(
  child: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  options: {
    readonly parents: ReadonlyArray<ParentRef>
    readonly rows: ReadonlyArray<StoredJobRow>
    readonly failsWithParent: boolean
  }
) {
  const { failsWithParent, parents, rows } = options
  let remaining = 0
  let failure: ParentFailure | undefined
  for (const [index, parent] of parents.entries()) {
    const outcome = yield* linkToParent(child, id, index, parent, rows[index]!)
    if (outcome === undefined) remaining++
    if (outcome?.state === "dead") failure ??= toParentFailure(parent, outcome)
  }
  const added = { ...row, parents: { count: parents.length, remaining, failsWithParent } }
  writeJob(child, id, undefined, added)
  if (failsWithParent && failure !== undefined) yield* markDead(child, id, added, failure)
})

/** Returns why an ended job may not run again, if it has `failsWithParent` and a parent is still dead. */
export const findParentFailure = Effect.fnUntraced(function*(child: JobScope, id: Tuple.Element, row: StoredJobRow) {
  if (!row.parents?.failsWithParent) return undefined
  for (const parent of yield* readParents(child, id)) {
    if (parent.state === "waiting" || parent.state === "finished") continue
    const current = yield* tryLoad(genericJobScope(child.tx, parent.type), parent.id)
    if (typeof current === "object" && current.state === "dead") {
      return toParentFailure(parent, deadOutcome(current.error, hasEndedCancelled(current)))
    }
  }
  return undefined
})

/** Returns whether `relinkParents` would make a job that has dependents wait for a parent that is itself waiting. */
export const mayFormCycle = Effect.fnUntraced(function*(child: JobScope, id: Tuple.Element, row: StoredJobRow) {
  if (row.dependentsId === undefined) return false
  for (const parent of yield* readParents(child, id)) {
    if (parent.state === "finished") continue
    const current = yield* tryLoad(genericJobScope(child.tx, parent.type), parent.id)
    if (typeof current === "object" && isWaiting(current)) return true
  }
  return false
})

/**
 * Relinks a job to its parents after the job was resubmitted or requeued. If the job's recorded outcome for a
 * parent is not `"finished"`, and that parent is now pending or running, the job waits for the parent again. The
 * recorded outcome is kept for a parent that had finished or no longer exists.
 */
export const relinkParents = Effect.fnUntraced(function*(
  child: JobScope,
  id: Tuple.Element,
  parents: ParentSummary
): Effect.fn.Return<ParentSummary> {
  let remaining = 0
  for (const parent of yield* readParents(child, id)) {
    if (parent.state === "waiting") remaining++
    if (parent.state === "waiting" || parent.state === "finished") continue
    const row = yield* tryLoad(genericJobScope(child.tx, parent.type), parent.id)
    if (typeof row !== "object") continue
    const outcome = yield* linkToParent(child, id, parent.index, parent, row)
    if (outcome === undefined) remaining++
  }
  return { ...parents, remaining }
})

/**
 * Clears a removed job's parent rows and copied results, and unregisters it from the parents that it still waits for.
 */
export const clearParentLinks = Effect.fnUntraced(function*(child: JobScope, id: Tuple.Element) {
  const { keys, model, tx } = child
  for (const { dependentsId, id: parentId, state: parentState, type } of yield* readParents(child, id)) {
    if (parentState === "waiting" && dependentsId !== undefined) {
      Dependents.in(tx.prefix, [type]).clear(tx, [...dependentsId, model.type, id])
    }
    if (parentState === "finished") {
      ResultReaders.in(tx.prefix, [type]).clear(tx, [digestOfId(parentId), model.type, id])
    }
  }
  Parents.of(keys).clear(tx, [id])
  ParentData.of(keys).clear(tx, [id])
})

/**
 * Runs the type's `onEnded` hook for a job that has ended, sends its continuation (the `onEnd` message to a server),
 * and resolves its dependents. `row` is the row from before the job ended or was removed.
 */
export const propagateOutcome = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: JobEnding
): Effect.Effect<void> => {
  const { onEnded } = jobScope.model
  const resolve = Effect.flatMapEager(
    sendContinuation(jobScope, id, row, outcome),
    () => resolveDependents(jobScope, id, row, outcome)
  )
  if (onEnded === undefined) return resolve
  const runHook = Effect.flatMap(
    readData(jobScope.tx, jobScope.keys, id, row),
    ({ data }) => onEnded(jobScope, id, data)
  )
  return Effect.andThen(runHook, resolve)
}

/** Resolves the dependents of an ended job, if it has any. */
const resolveDependents = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  outcome: JobEnding
): Effect.Effect<void> => {
  const { dependentsId } = row
  if (dependentsId === undefined) return Effect.void
  return Effect.flatMap(
    loadOutcome(jobScope, id, row, outcome),
    (outcome) => resolveCascade(jobScope.tx, { type: jobScope.model.type, id, dependentsId, outcome })
  )
}

/**
 * Resolves the dependents of a removed job whose row is damaged. The row cannot supply the `DependentsId`, so the copy
 * under the "dependents-id" key is used.
 */
export const resolveDependentsOfDamaged = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<void> => {
  const { keys, model: { type }, tx } = jobScope
  const outcome: JobOutcome = { state: "removed", error: "", data: undefined }
  return Effect.flatMap(
    DependentsIds.of(keys).get(tx, [id]),
    (dependentsId) => dependentsId ? resolveCascade(tx, { type, id, dependentsId, outcome }) : Effect.void
  )
}

/**
 * Resolves the dependents of a job. If a dependent becomes dead as a result, its own dependents are resolved too. Work
 * that does not fit in this transaction is left to the background resolver.
 */
const resolveCascade = Effect.fnUntraced(function*(tx: Attempt, first: EndedParent) {
  const worklist = [first]
  // The list grows during the loop, because a dependent that becomes dead can have dependents of its own.
  for (const ended of worklist) {
    DependentsIds.in(tx.prefix, [ended.type]).clear(tx, [ended.id])
    if (tx.size > MAX_INLINE_BYTES) {
      yield* deferResolution(tx, ended)
      continue
    }
    const { isDone, newlyDead } = yield* resolveBatch(tx, ended, MAX_INLINE_DEPENDENTS, 0)
    worklist.push(...newlyDead)
    if (!isDone) yield* deferResolution(tx, ended)
  }
})

/**
 * Resolves up to `limit` dependents, after skipping the first `skip`. Those whose rows are `unreadable` remain registered.
 * `isDone` means that no dependents remain.
 */
const resolveBatch = Effect.fnUntraced(function*(tx: Attempt, ended: EndedParent, limit: number, skip: number) {
  const rows = yield* Dependents.in(tx.prefix, [ended.type]).range(tx, {
    within: ended.dependentsId,
    limit: skip + limit + 1
  })
  // A key is `[...dependentsId, child's type, child's id]`, and its value is the parent's position among the child's
  // parents. `child` is `undefined` if the key is damaged, and `index` if the value is damaged.
  const children = rows.slice(skip, skip + limit).map(({ key, rawKey, value }) => ({
    key: rawKey,
    index: value,
    child: key && { jobScope: genericJobScope(tx, key[2]), id: key[3] }
  }))
  yield* tx.prefetch(() =>
    children.flatMap(({ child, index = 0 }) =>
      child ? [child.jobScope.keys.job(child.id), Parents.of(child.jobScope.keys).pack([child.id, index])] : []
    )
  )
  const newlyDead: Array<EndedParent> = []
  let resolved = 0
  let unreadable = 0
  for (const { child, index, key } of children) {
    if (child === undefined) tx.clear(key)
    const result = child === undefined
      ? undefined
      : yield* resolveDependent(child.jobScope, child.id, index, key, ended)
    if (result === "unreadable") unreadable++
    else resolved++
    if (typeof result === "object") newlyDead.push(result)
    if (tx.size > MAX_BATCH_BYTES) break
  }
  return { newlyDead, resolved, unreadable, isDone: skip + unreadable === 0 && resolved === rows.length }
})

/**
 * Records a parent's outcome in one dependent. Returns an `EndedParent` if the dependent becomes dead as a result and
 * has dependents of its own.
 */
const resolveDependent = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  storedIndex: number | undefined,
  dependentsKey: Uint8Array,
  { outcome, dependentsId, id: parentId, type }: EndedParent
): Effect.fn.Return<EndedParent | "unreadable" | undefined> {
  const row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") return "unreadable"
  jobScope.tx.clear(dependentsKey)
  const parents = row?.parents
  if (row === undefined || parents === undefined) return undefined
  const index = storedIndex ??
    (yield* readParents(jobScope, id)).find((parent) => sameDependentsId(parent.dependentsId, dependentsId))?.index
  if (index === undefined) return undefined
  const stored = yield* Parents.of(jobScope.keys).read(jobScope.tx, [id, index])
  // Skip a dependent that was already resolved, or was removed and added again.
  const isUnresolved = stored?.damage !== undefined ||
    (stored?.value?.state === "waiting" && sameDependentsId(stored.value.dependentsId, dependentsId))
  if (!isUnresolved) return undefined
  writeParentOutcome(jobScope, id, index, { type, id: parentId, addedAt: stored.value?.addedAt }, outcome)
  if (row.state !== "pending" || parents.remaining === 0) return undefined
  if (parents.failsWithParent && outcome.state !== "finished") {
    return yield* markDead(jobScope, id, row, toParentFailure({ type, id: parentId }, outcome))
  }
  const after: StoredJobRow = { ...row, parents: { ...parents, remaining: parents.remaining - 1 } }
  writeJob(jobScope, id, row, after.parents!.remaining === 0 ? yield* makeDue(jobScope, after) : after)
  return undefined
})

/**
 * Returns the row of a job whose last parent has ended. The job is due immediately unless it is scheduled for later.
 */
const makeDue = (jobScope: JobScope, row: StoredJobRow): Effect.Effect<StoredJobRow> => {
  const now = jobScope.tx.timeMillis
  return row.order === undefined && row.scheduledAt > now
    ? Effect.succeed(row)
    : Effect.map(currentOrder(jobScope.tx), (order) => ({ ...row, order, scheduledAt: now }))
}

/** Marks a waiting job dead because a parent did not finish. Returns an `EndedParent` if the job has dependents. */
export const markDead = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  { error, isCancelled }: ParentFailure
): Effect.fn.Return<EndedParent | undefined> {
  const { dependentsId } = row
  if (isCancelled) yield* prepareHints(jobScope, id)
  const after: StoredJobRow = {
    ...row,
    state: "dead",
    revision: row.revision + 1,
    order: undefined,
    endedAt: jobScope.tx.timeMillis,
    error,
    cancel: isCancelled ? "job" : undefined,
    dependentsId: undefined
  }
  writeJob(jobScope, id, row, after)
  if (!isCancelled) yield* reportFailure(jobScope, id, row, after, error)
  yield* sendContinuation(jobScope, id, row, { state: "dead", error, body: row.body, isCancelled })
  const outcome = deadOutcome(error, isCancelled)
  return dependentsId === undefined ? undefined : { type: jobScope.model.type, id, dependentsId, outcome }
})

/** Stores an outcome record for the remaining dependents, and starts the resolver after the commit. */
const deferResolution = (tx: Attempt, { outcome, dependentsId, id, type }: EndedParent): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    const { keys } = genericJobScope(tx, type)
    Outcomes.of(keys).set(tx, dependentsId, { ...outcome, parentId: [id] })
    deferredWrites(tx).notify(keys.changedWatchKey)
    tx.onCommit.push(() => startResolver(tx.keyspace as TenantRuntime, type, context))
    return Effect.void
  })

/** Returns whether the type has outcome records that the resolver must still process. */
export const hasUnresolvedOutcomes = ({ keys, tx }: Pick<JobScope, "keys" | "tx">): Effect.Effect<boolean> =>
  Outcomes.of(keys).has(tx, [], "snapshot")

/** Runs the background resolver, which processes all outcome records of a type. */
export const startResolver = (tenant: TenantRuntime, type: Tuple.Element, context: Context.Context<never>): void => {
  // A commit made without a tenant layer has no scope for the resolver, so a maintenance loop starts it later.
  if (tenant.scope === undefined) return
  const options = loopOptions(type, "resolving dependents")
  const pass = runBatches(tenant, options, { after: undefined, skip: 0 }, resolveNextBatch(type))
  // The caller can be a commit hook, in which no transaction may start.
  tenant.tasks.requestUnsafe(`resolver ${elementToMapKey(type)}`, Effect.andThen(Effect.yieldNow, pass), context)
}

/** The resolver continues with the first outcome record after the key `after`, and skips `skip` of its dependents. */
interface ResolverCursor {
  readonly after: Uint8Array | undefined
  readonly skip: number
}

/** Resolves one batch of dependents. Returns the next cursor, or `undefined` at the end. */
const resolveNextBatch = (type: Tuple.Element) =>
  Effect.fnUntraced(function*(
    tx: Attempt,
    { after, skip }: ResolverCursor,
    limit: number
  ): Effect.fn.Return<ResolverCursor | undefined> {
    const outcomes = Outcomes.in(tx.prefix, [type])
    const [item] = yield* outcomes.range(tx, { begin: after && keyAfter(after), limit: 1 })
    if (item === undefined) return undefined
    const next = { after: item.rawKey, skip: 0 }
    if (item.damage !== undefined) return next
    const ended = { type, id: item.value.parentId[0], dependentsId: item.key, outcome: item.value }
    const { newlyDead, isDone, unreadable, resolved } = yield* resolveBatch(tx, ended, limit, skip)
    for (const deadJob of newlyDead) yield* resolveCascade(tx, deadJob)
    if (isDone) outcomes.remove(tx, item)
    return isDone || resolved + unreadable === 0 ? next : { after, skip: skip + unreadable }
  })
