/**
 * The janitor unblocks a definition's outboxes. It handles actions that no deployed version declares, and outbox heads
 * whose jobs were removed or damaged.
 *
 * A server's durable actions run in order, and only the first, the head, is a job. Suppose that a new version requests
 * an action with a new tag, and is rolled back. No worker claims that job, so the server's later actions would wait
 * forever.
 *
 * Owner: one fiber per worker. Several processes may run a janitor; the repairs are idempotent.
 *
 * 1. Jobs with a tag that this version does not declare are left to a version that does. Such a tag is stalled while it
 *    has a due job but none of its jobs is running or being claimed. When a tag has been stalled for
 *    `UNKNOWN_TAG_GRACE_MILLIS` on the janitor's own clock, the janitor marks its due jobs dead. The later actions in
 *    those outboxes then proceed, and the dead actions can be requeued.
 * 2. A head whose job is missing or has ended is skipped: the next row becomes the head.
 * 3. Each transaction does a bounded amount of work, and each page continues where the previous one stopped.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import * as Counters from "../../../base/encoding/counters.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logError, logWarning } from "../../../base/telemetry/logging.ts"
import { ChangeTimer, monotonicTimeMillis } from "../../../base/time/clock.ts"
import { getJobKeys, type JobScope } from "../../../jobs/definition/model.ts"
import { list } from "../../../jobs/operations/list.ts"
import { countRunning } from "../../../jobs/storage/counts.ts"
import { tryLoad } from "../../../jobs/storage/load.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import { failAttempt } from "../../../jobs/storage/stateMachine.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { Definition } from "../../definition/model/model.ts"
import { formatTuid } from "../../storage/layout/layout.ts"
import { getActionJobModel, getActionJobModels } from "./jobs.ts"
import { Heads } from "./layout.ts"
import { DAMAGED_TAG, promoteNextAction, readStoredTags } from "./storage.ts"

/**
 * Time in milliseconds before an unclaimed action with an undeclared tag is marked dead. It equals the default
 * `undecodableGrace` of messages.
 */
const UNKNOWN_TAG_GRACE_MILLIS = 10 * 60_000

/** Average time between passes in milliseconds. The exact value is not important. */
const INTERVAL_MILLIS = 60_000

/** Maximum number of outbox heads checked per transaction. */
const HEADS_PER_PAGE = 100

/** Maximum number of jobs marked dead per transaction. */
const MAX_DEAD_PER_TRANSACTION = 50

const makeJobScope = (tx: Attempt, definition: Definition, tag: string): JobScope => {
  const model = getActionJobModel(definition, tag)
  return { model, tx, keys: getJobKeys(tx.prefix, model.type) }
}

/** Reads the ids of up to `limit` pending jobs that are due. */
const readDueJobIds = ({ model, tx }: JobScope, limit: number) =>
  Effect.map(
    Effect.orDie(list(model, { state: "pending", limit })),
    ({ items }) => items.filter(({ scheduledAt }) => scheduledAt.epochMilliseconds <= tx.timeMillis).map(({ id }) => id)
  )

/**
 * Returns how many times the tag's jobs have been claimed, if one of its jobs is due and no job is running. Otherwise
 * returns `undefined`.
 */
const readClaimCountIfStalled = Effect.fnUntraced(function*(jobScope: JobScope) {
  const { keys, tx } = jobScope
  const [running, due, claimCount] = yield* allReads([
    countRunning(jobScope),
    readDueJobIds(jobScope, 1),
    tx.get(keys.transition("pending", "running"), "snapshot")
  ])
  return running > 0 || due.length === 0 ? undefined : Counters.decode(claimCount)
})

/** Marks a bounded number of the tag's due jobs dead, and returns how many due jobs it found. */
const markDueJobsDead = Effect.fnUntraced(function*(tx: Attempt, definition: Definition, tag: string) {
  const jobScope = makeJobScope(tx, definition, tag)
  const error = `no worker claimed the action for ${UNKNOWN_TAG_GRACE_MILLIS / 60_000} minutes: ` +
    (tag === DAMAGED_TAG
      ? "the outbox row cannot be decoded"
      : `no running version of ${definition.name} declares the durable action "${tag}". Deploy one and requeue the action`)
  const ids = yield* readDueJobIds(jobScope, MAX_DEAD_PER_TRANSACTION)
  for (const id of ids) {
    const row = yield* tryLoad(jobScope, id)
    if (row === undefined || row === "unreadable" || row.state !== "pending") continue
    yield* failAttempt(jobScope, id, row, { error, retryAt: undefined })
  }
  return ids.length
})

/** Returns the result of `readClaimCountIfStalled` for each stored tag that this version does not declare. */
const readUnknownTags = Effect.fnUntraced(function*(tx: Attempt, definition: Definition) {
  const claimCounts = new Map<string, number | undefined>()
  for (const tag of yield* readStoredTags(tx, definition.name)) {
    if (getActionJobModels(definition).has(tag)) continue
    claimCounts.set(tag, yield* readClaimCountIfStalled(makeJobScope(tx, definition, tag)))
  }
  return claimCounts
})

/** What the last pass has found of the tags that this version does not declare. */
interface UnknownTags {
  exist: boolean
  readonly stalledTags: Map<string, ChangeTimer>
}

/** Checks the actions whose tags this version does not declare. Returns the time at which the next grace period ends. */
const checkUnknownTags = Effect.fnUntraced(function*(
  tenant: TenantRuntime,
  definition: Definition,
  unknown: UnknownTags
): Effect.fn.Return<number, BackendError> {
  const unknownTags = yield* runTransaction(tenant, (tx) => readUnknownTags(tx, definition))
  const { stalledTags } = unknown
  unknown.exist = unknownTags.size > 0
  const now = yield* monotonicTimeMillis
  let waitMillis = Infinity
  for (const [tag, claimCount] of unknownTags) {
    if (claimCount === undefined) {
      stalledTags.delete(tag)
      continue
    }
    const timer = getOrCreate(stalledTags, tag, () => new ChangeTimer())
    const remainingMillis = timer.unchangedSince(claimCount, now) + UNKNOWN_TAG_GRACE_MILLIS - now
    if (remainingMillis > 0) waitMillis = Math.min(waitMillis, remainingMillis)
    else {
      yield* logError(
        `${definition.name}: no worker claims the durable action "${tag}", which this version does not declare. ` +
          "The due actions are marked dead. Requeue them after deploying a version that declares it"
      )
      while ((yield* runTransaction(tenant, (tx) => markDueJobsDead(tx, definition, tag))) > 0) yield* Effect.yieldNow
      stalledTags.delete(tag)
    }
  }
  return (yield* Clock.currentTimeMillis) + waitMillis
})

/** Repairs a page of outbox heads. Returns the repaired servers and the start of the next page. */
const repairHeadsPage = Effect.fnUntraced(function*(tx: Attempt, definition: Definition, cursor: string | undefined) {
  const page = yield* Heads.in(tx.prefix, [definition.name]).page(tx, { cursor, limit: HEADS_PER_PAGE })
  const repaired: Array<Tuple.Tuple> = []
  for (const { key } of page.items) {
    if (key !== undefined && (yield* skipHeadIfDangling(tx, definition, key[0]))) repaired.push(key[0])
  }
  return { repaired, next: page.cursor }
})

/** Returns whether a server's head is damaged, or its job is missing or has ended. */
const isHeadDangling = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: Definition,
  tuid: Tuple.Tuple,
  mode: ReadMode
): Effect.fn.Return<boolean> {
  const head = yield* Heads.in(tx.prefix, [definition.name]).read(tx, [tuid], mode)
  if (head === undefined) return false
  if (head.value === undefined) return true
  const { keys } = makeJobScope(tx, definition, head.value.tag)
  const job = yield* JobRows.of(keys).read(tx, [head.value.id], mode)
  if (job === undefined) return true
  return job.value !== undefined && hasEnded(job.value.state)
})

/**
 * Skips a head whose job is missing or has ended, and returns whether the head was skipped. Such heads are rare, so the
 * head is first checked with snapshot reads. Only a dangling head is checked again with read conflicts.
 */
const skipHeadIfDangling = Effect.fnUntraced(function*(tx: Attempt, definition: Definition, tuid: Tuple.Tuple) {
  if (!(yield* isHeadDangling(tx, definition, tuid, "snapshot"))) return false
  if (!(yield* isHeadDangling(tx, definition, tuid, "conflict"))) return false
  yield* promoteNextAction(tx, definition.name, tuid)
  return true
})

const repairHeads = Effect.fnUntraced(function*(tenant: TenantRuntime, definition: Definition) {
  const warning = "a durable action was removed or damaged, and was skipped. The server's later actions continue. " +
    "Check whether the skipped action's side effect has happened"
  let from: string | undefined
  do {
    const { next, repaired } = yield* runTransaction(tenant, (tx) => repairHeadsPage(tx, definition, from))
    for (const tuid of repaired) yield* logWarning(`${definition.name} ${formatTuid(tuid)}: ${warning}`)
    from = next
    yield* Effect.yieldNow
  } while (from !== undefined)
})

/** Runs the janitor until it is interrupted. */
export const runJanitor = (tenant: TenantRuntime, definition: Definition): Effect.Effect<never> =>
  Effect.suspend(() => {
    const unknown: UnknownTags = { exist: false, stalledTags: new Map() }
    // A damaged job can end without a change of its head.
    const prefixes = [
      Heads.in(tenant.prefix, [definition.name]).prefix,
      ...Array.from(getActionJobModels(definition).values(), ({ type }) => getJobKeys(tenant.prefix, type).prefix)
    ]
    return runSweeper(tenant, {
      component: "jobs",
      name: `${definition.name}: the periodic check for stuck durable actions`,
      pollMillis: INTERVAL_MILLIS,
      // The jobs of an unknown tag can stall without a change of the heads.
      concern: (key) => unknown.exist || prefixes.some((prefix) => Ranges.inSubtree(key, prefix)),
      isJittered: true,
      pass: () => Effect.tap(checkUnknownTags(tenant, definition, unknown), repairHeads(tenant, definition))
    })
  })
