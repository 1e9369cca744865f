/**
 * Finds the concurrency keys whose places can never become free. An execution keeps its place under
 * `maxInProgressPerConcurrencyKey` while it awaits a child. If the child needs a place of the same key, and all places
 * belong to such parents, they wait for each other. The engine cannot refuse such a child, because another place may
 * be free for it.
 *
 * A _holder_ is an execution that has a place, and a _waiter_ one that needs one. A worker records each key whose
 * waiters it cannot start in `Holds`, so only those keys are read. The search of a key ends at its first holder that
 * awaits no waiter, so a healthy key costs a few reads.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { genericJobScope, type JobScope, sameConcurrencyKey, toDateTime } from "../../../jobs/definition/model.ts"
import { readDeclaredLimit } from "../../../jobs/storage/places.ts"
import { Holds } from "../../../jobs/storage/readyKeys.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import { isIntact } from "../../../store/table/table.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { type Address, toAddressKey } from "../../../workflows/storage/layout.ts"
import { jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import { displayKey, isFull } from "../concurrencyKeys/keyList.ts"
import { readKeyState } from "../concurrencyKeys/keyScan.ts"
import { command, say } from "../display/wording.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { type PageReader, ROWS_AT_A_TIME } from "../operation/scan.ts"
import { mayShowKeys } from "../shared/workflowLookup.ts"
import { readHolders } from "../workflows/placeHolders.ts"
import { readStored } from "../workflows/steps.ts"

/** The most descendants of one holder that the search reads. */
const MAX_DESCENDANTS = 1_000

/** A waiter that a holder awaits, and since when it has waited. */
interface Waiter {
  readonly id: string
  readonly sinceMillis: number
}

/** Only a suspended or stopped execution stores its waits. That of a child is `["child", workflow, id]`. */
const readAwaitedChildren = ({ tx }: JobScope, address: Address): Effect.Effect<ReadonlyArray<Address>> =>
  Effect.map(readStored({ tx, address, values: false }, "waits"), (stored) => {
    const waits = stored?.entry?.value
    const paths = Array.isArray(waits) ? waits.filter(Array.isArray) : []
    return paths.flatMap(([kind, workflow, id]) =>
      kind === "child" ? [{ workflow: String(workflow), id: String(id) }] : []
    )
  })

/** Searches the executions that a holder awaits, level by level, for a waiter of the holder's key. */
const findAwaitedWaiter = Effect.fnUntraced(
  function*(jobScope: JobScope, key: Tuple.Element, holder: Address): Effect.fn.Return<Waiter | undefined> {
    const readWaiter = ({ id }: Address) =>
      Effect.map(
        JobRows.of(jobScope.keys).get(jobScope.tx, [id], "snapshot"),
        (job) =>
          job?.state === "pending" && job.lane === "new" && sameConcurrencyKey(job.concurrencyKey, key)
            ? [{ id, sinceMillis: job.scheduledAt }]
            : []
      )
    const seen = new Set([toAddressKey(holder)])
    const isNew = (address: Address) =>
      seen.size <= MAX_DESCENDANTS && !seen.has(toAddressKey(address)) && seen.add(toAddressKey(address))
    for (let level: ReadonlyArray<Address> = [holder]; level.length > 0;) {
      level = (yield* allReads(level.map((address) => readAwaitedChildren(jobScope, address)))).flat().filter(isNew)
      const [waiter] = (yield* allReads(level.filter(({ workflow }) => workflow === holder.workflow).map(readWaiter)))
        .flat()
      if (waiter !== undefined) return waiter
    }
    return undefined
  }
)

const examineKey = Effect.fnUntraced(function*(jobScope: JobScope, workflow: string, key: Tuple.Element) {
  const { tx } = jobScope
  const state = yield* readKeyState(jobScope, key)
  if (state.inProgress > MAX_COUNT || !(yield* isFull(jobScope, state))) return []
  const [first] = yield* readHolders(tx, workflow, key, 1)
  const waiter = first && (yield* findAwaitedWaiter(jobScope, key, first))
  if (waiter === undefined) return []
  const others = (yield* readHolders(tx, workflow, key, MAX_COUNT)).slice(1)
  const waiters = yield* Effect.forEach(others, (holder) => findAwaitedWaiter(jobScope, key, holder), {
    concurrency: ROWS_AT_A_TIME
  })
  if (waiters.includes(undefined)) return []
  const { text } = displayKey(key, yield* mayShowKeys(tx, workflow))
  return [{
    _tag: "deadlockedKey" as const,
    subject: { _tag: "Workflow" as const, workflow },
    description: `The concurrency key ${text} has no free place, and each execution that has one awaits an execution ` +
      `that waits for one. For example, ${first!.id} awaits ${waiter.id}.`,
    startedAt: toDateTime(Math.max(waiter.sinceMillis, ...waiters.map((other) => other!.sinceMillis))),
    remedy: say`Raise the key's maxInProgress with ${command("workflows.setLimits")}, or end an execution that has a
      place with ${command("workflows.interrupt")}. Then change the code, so that no execution awaits another of its
      own workflow and key.`
  }]
})

type DeadlockedKey = Effect.Success<ReturnType<typeof examineKey>>[number]

export const deadlockedKeyReader = (workflow: string): PageReader<DeadlockedKey, never> =>
  Effect.fnUntraced(function*(limit, cursor, scanLimit) {
    const tx = yield* CurrentAttempt
    const jobScope = genericJobScope(tx, jobTypeOf(workflow))
    if ((yield* readDeclaredLimit(jobScope)) === undefined) return { items: [], scanned: 0, cursor: undefined }
    const page = yield* Holds.of(jobScope.keys).page(tx, { cursor, limit: Math.min(limit, scanLimit) })
    const found = yield* Effect.forEach(
      page.items.filter(isIntact),
      ({ key: [key] }) => examineKey(jobScope, workflow, key),
      {
        concurrency: ROWS_AT_A_TIME
      }
    )
    return { items: found.flat(), scanned: page.items.length, cursor: page.cursor }
  })
