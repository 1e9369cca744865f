/**
 * Requeues dead durable actions, by appending them to their server's outbox again.
 *
 * A server's actions must keep the order in which they were requested: "grant, revoke, grant" must not become "grant,
 * grant, revoke". Each tag has its own job type, so `requeueDead` first collects a server's dead actions from all tags,
 * and sorts them. It passes through the servers once, in the order of their tuids. An action that dies again at once is
 * therefore not requeued twice, and memory holds only a page for each tag and the actions of one server.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { DeadActions } from "../../../jobs/definition/layout.ts"
import type { JobScope } from "../../../jobs/definition/model.ts"
import { isDeadTooLong, warnOfSkipped } from "../../../jobs/operations/lateRequeues.ts"
import type { RequeueOptions } from "../../../jobs/operations/operations.ts"
import { BatchBudget } from "../../../jobs/storage/batchLimits.ts"
import { tryLoad } from "../../../jobs/storage/load.ts"
import { removeJob } from "../../../jobs/storage/removal.ts"
import { JobRows, readData, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { isIntact } from "../../../store/table/table.ts"
import { CurrentTenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { lookAheadOnMiss } from "../../../store/transaction/reads/lookAhead.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { actionJobScope, appendToOutbox, readStoredTags, unpackActionTuid } from "./storage.ts"

/** Maximum number of actions that one transaction reads or requeues. */
const PAGE_SIZE = 200

/**
 * Moves an action that has ended to the end of its server's outbox. Returns `false` if the action's data is too damaged
 * to identify the server.
 */
export const requeueAction = Effect.fnUntraced(
  function*(jobScope: JobScope, name: string, tag: string, id: string, row: StoredJobRow): Effect.fn.Return<boolean> {
    const { keys, tx } = jobScope
    const { data } = yield* readData(tx, keys, id, row)
    const tuid = unpackActionTuid(data)
    if (tuid === undefined) return false
    yield* removeJob(jobScope, id, row)
    const { addedAt, earlierEnds, onEnd, trace } = row
    yield* appendToOutbox(tx, name, tuid, [{ id, tag, data, trace, onEnd, addedAt, earlierEnds: earlierEnds + 1 }])
    return true
  }
)

export interface DeadAction extends Pick<StoredJobRow, "addedAt" | "endedAt" | "deathVersion" | "earlierEnds"> {
  readonly tag: string
  readonly id: string
  /** The packed tuid, as a string that sorts like the stored keys. */
  readonly server: string
  readonly needsForce: boolean
}

export interface RequeueAllOptions extends RequeueOptions {
  /** Leaves the actions that have died after this time, and those that their servers requested after them. */
  readonly asOf?: number | undefined
  /** Requeues only the actions of this server. */
  readonly tuid?: Tuple.Tuple | undefined
  readonly onProgress?: ((total: number) => void) | undefined
}

/** The scan of one tag's dead actions. */
interface TagScan {
  readonly tag: string
  /** Where the scan continues, and the server that it has reached. It is `undefined` after the last page. */
  next: { readonly cursor: string | undefined; readonly server: string } | undefined
}

const startScan = (tag: string): TagScan => ({ tag, next: { cursor: undefined, server: "" } })

const toServer = (tuid: Tuple.Tuple): string => Bytes.toLatin1(Tuple.pack([tuid]))

/** Reads the next page of a scan. It leaves out the actions whose rows are damaged. */
const readPage = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  { next, tag }: TagScan,
  only: Tuple.Tuple | undefined,
  limit: number = PAGE_SIZE
) {
  const { keys, model } = actionJobScope(tx, name, tag)
  const within = only === undefined ? [] as const : [only] as const
  const { cursor, items } = yield* DeadActions.of(keys).page(tx, { within, cursor: next!.cursor, limit })
  const entries = items.filter(isIntact).map(({ key: [tuid, id] }) => ({ id: String(id), server: toServer(tuid) }))
  const rows = yield* allReads(entries.map(({ id }) => JobRows.of(keys).get(tx, [id], "snapshot")))
  const actions = rows.flatMap((row, index): ReadonlyArray<DeadAction> => {
    if (row === undefined) return []
    const { addedAt, deathVersion, earlierEnds, endedAt } = row
    const needsForce = isDeadTooLong({ model, tx }, row)
    return [{ ...entries[index]!, tag, addedAt, endedAt, deathVersion, earlierEnds, needsForce }]
  })
  return {
    actions,
    next: cursor === undefined ? undefined : { cursor, server: entries.at(-1)?.server ?? next!.server }
  }
})

/**
 * Sorts the dead actions of one server as they were requested.
 *
 * They ran one at a time, so they died in that order. `deathVersion` shows it without a clock, unless an older release
 * has recorded a death. Only an action that was requeued before has died out of turn. It goes back to the place of its
 * `addedAt`, the time at which it first became a job. The clocks of processes differ, so the other actions get times
 * that agree with their order, and keep those for a later requeue.
 */
const inRequestOrder = (actions: ReadonlyArray<DeadAction>): ReadonlyArray<DeadAction> => {
  const death = actions.every(({ deathVersion }) => deathVersion !== undefined) ? "deathVersion" : "endedAt"
  const byDeath = actions.toSorted((a, b) => a[death]! - b[death]! || a.addedAt - b.addedAt)
  const [, timed] = Arr.mapAccum(byDeath, -Infinity, (latest, action) => {
    if (action.earlierEnds > 0) return [latest, action]
    const addedAt = Math.max(latest, action.addedAt)
    return [addedAt, { ...action, addedAt }]
  })
  return timed.toSorted((a, b) => a.addedAt - b.addedAt)
}

/**
 * Reads the dead actions of one server, and returns them in the order of their requests. No index has that order, so it reads at
 * most `limit` actions of each tag. If there are more, the result is an arbitrary part of them, and `isComplete` is false.
 */
export const readDeadOfServer = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple,
  limit: number
): Effect.fn.Return<{ readonly actions: ReadonlyArray<DeadAction>; readonly isComplete: boolean }> {
  const tags = yield* readStoredTags(tx, name)
  const pages = yield* allReads(tags.map((tag) => readPage(tx, name, startScan(tag), tuid, limit)))
  return {
    actions: inRequestOrder(pages.flatMap(({ actions }) => actions)),
    isComplete: pages.every(({ next }) => next === undefined)
  }
})

/** Requeues the first actions of a list, as many as fit in the transaction. Skips those that have changed meanwhile. */
const requeueBatch = Effect.fnUntraced(function*(tx: Attempt, name: string, actions: ReadonlyArray<DeadAction>) {
  const budget = new BatchBudget(tx)
  const batch = { visited: 0, requeued: 0 }
  for (const { addedAt, earlierEnds, id, tag } of actions.slice(0, tx.pageSize(PAGE_SIZE))) {
    const jobScope = actionJobScope(tx, name, tag)
    const row = yield* tryLoad(jobScope, id)
    const isUnchanged = typeof row === "object" && row.state === "dead" && row.earlierEnds === earlierEnds
    if (isUnchanged && (yield* requeueAction(jobScope, name, tag, id, { ...row, addedAt }))) batch.requeued++
    batch.visited++
    if (budget.isExhausted) break
  }
  return batch
})

/** The dead actions of some servers: those that a requeue takes, in its order, and those of the servers that it skips. */
export interface RequeuePlan {
  readonly ordered: ReadonlyArray<DeadAction>
  readonly skipped: ReadonlyArray<DeadAction>
}

/**
 * Passes the dead actions of a definition that have one of `tags` to `visit`, and changes nothing itself. Without `force`, it
 * skips each server with an action that has been dead too long, whose later actions would otherwise overtake that one.
 * `onProgress` gets the number of actions that were read.
 */
export const planRequeue = Effect.fnUntraced(function*(
  name: string,
  tags: ReadonlyArray<string>,
  { asOf = Infinity, force, onProgress, tuid }: RequeueAllOptions,
  visit: (plan: RequeuePlan) => Effect.Effect<void, BackendError>
): Effect.fn.Return<void, BackendError, Tenant> {
  const tenant = yield* CurrentTenant
  const scans = tags.map(startScan)
  const findSlowest = () =>
    scans.filter(({ next }) => next !== undefined).sort((a, b) => a.next!.server < b.next!.server ? -1 : 1)[0]
  let collected: Array<DeadAction> = []
  let passedUpTo: string | undefined = ""
  let examined = 0
  for (let scan = findSlowest(); scan !== undefined; scan = findSlowest()) {
    const page = yield* runTransaction(tenant, (tx) => readPage(tx, name, scan, tuid))
    collected.push(...page.actions)
    scan.next = page.next
    examined += page.actions.length
    onProgress?.(examined)
    // All dead actions of a server are known once every scan has passed that server.
    const reached = findSlowest()?.next!.server
    if (reached === passedUpTo) continue
    passedUpTo = reached
    const isPassed = ({ server }: DeadAction) => reached === undefined || server < reached
    const passed = collected.filter(isPassed)
    collected = collected.filter((action) => !isPassed(action))

    const servers = [...Map.groupBy(passed, ({ server }) => server).values()]
    const isSkipped = (actions: ReadonlyArray<DeadAction>) => !force && actions.some(({ needsForce }) => needsForce)
    const ordered = servers.flatMap((actions) =>
      isSkipped(actions) ? [] : Arr.takeWhile(inRequestOrder(actions), ({ endedAt }) => endedAt <= asOf)
    )
    yield* visit({ ordered, skipped: servers.filter(isSkipped).flat() })
  }
})

/** Requeues the dead actions that `planRequeue` selects, and returns their number. */
export const requeueDead = Effect.fnUntraced(function*(
  name: string,
  tags: ReadonlyArray<string>,
  { onProgress, ...selection }: RequeueAllOptions
): Effect.fn.Return<number, BackendError, Tenant> {
  const tenant = yield* CurrentTenant
  let total = 0
  let skipped = 0
  const requeuePlanned = Effect.fnUntraced(function*({ ordered, ...plan }: RequeuePlan) {
    skipped += plan.skipped.length
    for (let done = 0; done < ordered.length;) {
      const actions = ordered.slice(done, done + PAGE_SIZE)
      const { requeued, visited } = yield* runTransaction(tenant, (tx) => {
        // On a remote store, a trial run fetches the rows of all these actions together.
        lookAheadOnMiss(tx, requeueBatch, () => () => withAttempt((trial) => requeueBatch(trial, name, actions)))
        return requeueBatch(tx, name, actions)
      })
      done += visited
      total += requeued
      onProgress?.(total)
    }
  })
  yield* planRequeue(name, tags, selection, requeuePlanned)
  if (skipped > 0) {
    yield* warnOfSkipped(
      name,
      `${skipped} of the durable actions, whose servers have one that is dead for over 30 days`
    )
  }
  return total
})
