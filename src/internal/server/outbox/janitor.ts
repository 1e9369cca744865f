/**
 * What keeps the durable actions of a definition going where nobody else would: actions that no version of the program
 * declares any more, and fronts that lead nowhere, because somebody removed or damaged their jobs.
 *
 * Owner: one fiber a worker. Several processes do the same work in turn: who comes second finds nothing.
 *
 * 1. The jobs of a tag that this version does not declare belong to one that does. When one of them has been due for
 *    `UNKNOWN_GRACE_MILLIS`, by this process's own watch, and none of the tag was taken meanwhile or runs, those that are due
 *    are dead: what waits behind them goes on, and they can be put back.
 * 2. A front whose job is not there, or has ended, is passed over: the next row becomes the job.
 * 3. A look is bounded, and pages go on where the last one stopped.
 */
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import type { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import { type JobScope, getJobKeys } from "../../jobs/definition/model.ts"
import { list } from "../../jobs/operations/list.ts"
import { tryLoad } from "../../jobs/storage/indexes.ts"
import { hasEnded } from "../../jobs/storage/parents.ts"
import { decodeRow } from "../../jobs/storage/row.ts"
import { failAttempt } from "../../jobs/storage/stateMachine.ts"
import { monotonicTimeMillis } from "../../runtime/clock.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { Definition } from "../definition/model.ts"
import { formatTuid } from "../storage/layout.ts"
import { readStoredTags } from "./admin.ts"
import { getActionJobModel, getActionJobModels } from "./jobs.ts"
import { OutboxKeys, DAMAGED_TAG, decodeOutboxHead, promoteNextAction, actionJobType } from "./storage.ts"

/** How long an action of a tag that nobody takes stands before it is set aside: as for messages and jobs. */
export const UNKNOWN_TAG_GRACE_MILLIS = 10 * 60_000

/** Nothing depends on the minute. */
const INTERVAL_MILLIS = 60_000

/** Fronts that one transaction looks at. */
const HEADS_PER_PAGE = 100

/** Jobs that one transaction sets aside. */
const MAX_DEAD_PER_TRANSACTION = 50

/** What was seen of a tag that this version does not declare: how many jobs of it were taken, and since when. */
interface StalledTag {
  readonly claimCount: number
  readonly sinceMillis: number
}

const makeJobScope = (tx: Attempt, definition: Definition, tag: string): JobScope => ({
  model: getActionJobModel(definition, tag),
  tx,
  keys: getJobKeys(tx.prefix, actionJobType(definition.name, tag))
})

/** The first jobs of a tag that are due, and wait to be taken. */
const readDueJobIds = (
  { model, tx }: JobScope,
  limit: number
): Effect.Effect<ReadonlyArray<Tuple.Element>, never, Transaction> =>
  Effect.map(
    Effect.orDie(list(model, { state: "pending", limit })),
    ({ items }) => items.filter(({ scheduledAt }) => scheduledAt.epochMilliseconds <= tx.timeMillis).map(({ id }) => id)
  )

/** How many jobs of a tag were ever taken, if some wait to be taken and none runs; else `undefined`. */
const readClaimCountIfStalled = Effect.fnUntraced(
  function*(jobScope: JobScope): Effect.fn.Return<number | undefined, never, Transaction> {
    const { keys, tx } = jobScope
    const leaseRange = Tuple.range([], keys.leases)
    const [leases, due, claimCount] = yield* Effect.all([
      tx.getRange(leaseRange.begin, leaseRange.end, { limit: 1, snapshot: true }),
      readDueJobIds(jobScope, 1),
      tx.get(keys.transition("pending", "running"), true)
    ], { concurrency: "unbounded" })
    return leases.length > 0 || due.length === 0 ? undefined : Counters.decode(claimCount)
  }
)

/** Makes dead jobs of those of a tag that are due, a bounded number; succeeds with how many. */
const markDueJobsDead = Effect.fnUntraced(
  function*(definition: Definition, tag: string): Effect.fn.Return<number, never, Transaction> {
    const tx = yield* CurrentAttempt
    const jobScope = makeJobScope(tx, definition, tag)
    const error = `nobody has taken it for ${UNKNOWN_TAG_GRACE_MILLIS / 60_000} minutes: ` +
      (tag === DAMAGED_TAG
        ? "its row could not be read"
        : `no version of ${definition.name} that runs has the durable action "${tag}". Put it back when one does`)
    const ids = yield* readDueJobIds(jobScope, MAX_DEAD_PER_TRANSACTION)
    for (const id of ids) {
      const row = yield* tryLoad(jobScope, id)
      if (row === undefined || row === "unreadable" || row.state !== "pending") continue
      yield* failAttempt(jobScope, id, row, { error, retryAt: undefined })
    }
    return ids.length
  }
)

/** Looks after the actions of tags that this version does not declare (1). */
const checkUnknownTags = Effect.fnUntraced(function*(
  tenant: TenantRuntime,
  definition: Definition,
  stalledTags: Map<string, StalledTag>
): Effect.fn.Return<void, BackendError> {
  const declared = getActionJobModels(definition)
  const unknownTags = yield* transact(
    tenant,
    Effect.flatMap(
      CurrentAttempt,
      (tx) =>
        Effect.flatMap(readStoredTags(tx, definition.name), (tags) =>
          Effect.forEach(
            tags.filter((tag) => !declared.has(tag)),
            (tag) => Effect.map(readClaimCountIfStalled(makeJobScope(tx, definition, tag)), (claimCount) => ({ tag, taken: claimCount }))
          ))
    )
  )
  const now = yield* monotonicTimeMillis
  for (const { tag, taken: claimCount } of unknownTags) {
    const stalled = stalledTags.get(tag)
    if (claimCount === undefined) stalledTags.delete(tag)
    else if (stalled?.claimCount !== claimCount) stalledTags.set(tag, { claimCount, sinceMillis: now })
    else if (now - stalled.sinceMillis >= UNKNOWN_TAG_GRACE_MILLIS) {
      yield* logError(
        `${definition.name}: nobody takes the durable action "${tag}", which this version does not have: those that are due ` +
          "are dead. Put them back when a version that has it runs"
      )
      while ((yield* transact(tenant, markDueJobsDead(definition, tag))) > 0) yield* Effect.yieldNow
      stalledTags.delete(tag)
    }
  }
})

/** Looks at a page of fronts (2); succeeds with where the next one begins. */
const repairHeadsPage = (definition: Definition, from: Uint8Array | undefined) =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const keys = new OutboxKeys(tx.prefix, definition.name)
    const { begin, end } = Tuple.range([], keys.heads)
    const rows = yield* tx.getRange(from ?? begin, end, { limit: HEADS_PER_PAGE, snapshot: true })
    const repaired: Array<Tuple.Tuple> = []
    for (const { key } of rows) {
      const tuid = decodeHeadKey(keys, key)
      if (tuid !== undefined && (yield* skipHeadIfDangling(tx, definition, tuid, key))) repaired.push(tuid)
    }
    return { lost: repaired, next: rows.length < HEADS_PER_PAGE ? undefined : Bytes.keyAfter(rows.at(-1)!.key) }
  })

const decodeHeadKey = (keys: OutboxKeys, key: Uint8Array): Tuple.Tuple | undefined => {
  const elements = Tuple.unpackResult(key, keys.heads.length)
  const [tuid] = elements._tag === "Success" ? elements.success : []
  return Array.isArray(tuid) ? tuid : undefined
}

/** Whether a front leads nowhere. By snapshot at first: almost none does. */
const skipHeadIfDangling = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: Definition,
  tuid: Tuple.Tuple,
  key: Uint8Array
): Effect.fn.Return<boolean> {
  const isDangling = Effect.fnUntraced(function*(isSnapshot: boolean): Effect.fn.Return<boolean> {
    const bytes = yield* tx.get(key, isSnapshot)
    if (bytes === undefined) return false
    const head = decodeOutboxHead(bytes)
    if (head === undefined) return true
    const jobScope = makeJobScope(tx, definition, head.tag)
    const stored = yield* tx.get(jobScope.keys.job(head.id), isSnapshot)
    const row = stored && decodeRow(stored)
    return stored === undefined || row !== undefined && hasEnded(row.state)
  })
  if (!(yield* isDangling(true)) || !(yield* isDangling(false))) return false
  yield* promoteNextAction(tx, definition.name, tuid)
  return true
})

const repairHeads = Effect.fnUntraced(
  function*(tenant: TenantRuntime, definition: Definition): Effect.fn.Return<void, BackendError> {
    let from: Uint8Array | undefined
    do {
      const { lost: repaired, next } = yield* transact(tenant, repairHeadsPage(definition, from))
      for (const tuid of repaired) {
        yield* logWarning(
          `${definition.name} ${formatTuid(tuid)}: its durable action was removed or damaged, and the next one goes on`
        )
      }
      from = next
      yield* Effect.yieldNow
    } while (from !== undefined)
  }
)

/** Looks again and again. */
export const runJanitor = (tenant: TenantRuntime, definition: Definition): Effect.Effect<never> =>
  Effect.suspend(() => {
    const stalledTags = new Map<string, StalledTag>()
    const pass = Effect.andThen(checkUnknownTags(tenant, definition, stalledTags), repairHeads(tenant, definition))
    const passWithLogging = Effect.catchTag(
      pass,
      "BackendError",
      (error) => logWarning(`${definition.name}: looking after durable actions failed, it is tried again`, error)
    )
    const sleep = Effect.flatMap(Random.nextBetween(0.8, 1.2), (jitter) => Effect.sleep(jitter * INTERVAL_MILLIS))
    return Effect.forever(Effect.andThen(passWithLogging, sleep))
  })
