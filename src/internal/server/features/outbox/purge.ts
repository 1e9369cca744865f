/**
 * Deletes the durable actions of one server for a purge, which erases all its data. The actions outlive a kill, and
 * their payloads can hold the data that is to be erased.
 *
 * A server's actions wait in order in its _outbox_. Only the first, the _head_, is a job. The actions behind it are
 * deleted first, so that none of them starts while the purge takes several transactions. The head follows, and then the
 * jobs of earlier actions, which the index `Requesters` lists by server. `name` is always that of the definition.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { DeadActions, Requesters } from "../../../jobs/definition/layout.ts"
import type { JobScope } from "../../../jobs/definition/model.ts"
import { prefetchRows } from "../../../jobs/storage/load.ts"
import { eraseJob } from "../../../jobs/storage/removal.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { Heads, WaitingActions } from "./layout.ts"
import { actionJobScope, clearOutbox, countWaiting, readStoredTags } from "./storage.ts"

/**
 * Returns access to the jobs of a definition's actions, which have one job type for each action's tag. The tags are
 * read without a conflict: if a server uses a new tag meanwhile, it also writes its outbox, which causes the conflict.
 */
export const readJobScopes = (tx: Attempt, name: string): Effect.Effect<ReadonlyArray<JobScope>> =>
  Effect.map(readStoredTags(tx, name), (tags) => tags.map((tag) => actionJobScope(tx, name, tag)))

/**
 * Returns the key prefixes to scan for the servers that have an unfinished action, or a job in `index`. In each key,
 * the server's tuid follows the prefix.
 */
export const outboxTuidPrefixes = (tx: Attempt, name: string, index = Requesters) =>
  Effect.map(
    readJobScopes(tx, name),
    (jobScopes) => [Heads.in(tx.prefix, [name]).prefix, ...jobScopes.map(({ keys }) => index.prefixOf(keys))]
  )

/** Deletes the last waiting actions, so that the rest is still a valid outbox. Returns whether none is left. */
const deleteLastWaitingActions = (
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple,
  limit: number
): Effect.Effect<boolean> => {
  const waiting = WaitingActions.in(tx.prefix, [name])
  const { begin, end } = waiting.bounds({ within: [tuid] })
  return Effect.map(tx.getRange(begin, end, { limit, reverse: true }), (stored) => {
    const actions = waiting.decode(stored.toReversed())
    if (actions.length === 0) return true
    // A large action has several rows, and the limit can cut off its first ones, so the range begins at its own key.
    const { key, rawKey } = actions[0]!
    tx.clearRange(key === undefined ? rawKey : waiting.pack(key), end)
    for (const { value } of actions) countWaiting(tx, name, value?.tag, -1)
    return stored.length < limit
  })
}

/** Deletes up to `limit` of a server's jobs of one type, and returns their number. */
const deleteJobs = Effect.fnUntraced(function*(jobScope: JobScope, tuid: Tuple.Tuple, limit: number) {
  const { keys, tx } = jobScope
  const requesters = Requesters.of(keys)
  const entries = yield* requesters.range(tx, { within: [tuid], limit })
  const ids = entries.flatMap(({ key }) => key === undefined ? [] : [key[1]])
  yield* prefetchRows(jobScope, () => ids)
  for (const id of ids) yield* eraseJob(jobScope, id)
  // The entry of a damaged job cannot be derived from its row.
  for (const entry of entries) requesters.remove(tx, entry)
  for (const id of ids) DeadActions.of(keys).clear(tx, [tuid, id])
  return entries.length
})

/** Deletes up to `limit` of a server's waiting actions, and as many of its jobs. Returns whether none is left. */
export const purgeOutbox = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  jobScopes: ReadonlyArray<JobScope>,
  tuid: Tuple.Tuple,
  limit: number
): Effect.fn.Return<boolean> {
  const [hasNoWaitingActions, head] = yield* allReads([
    deleteLastWaitingActions(tx, name, tuid, limit),
    Heads.in(tx.prefix, [name]).get(tx, [tuid])
  ])
  if (!hasNoWaitingActions) return false
  // The head's job is deleted with the head, even if ended jobs fill the page.
  if (head !== undefined) yield* eraseJob(actionJobScope(tx, name, head.tag), head.id)
  clearOutbox(tx, name, tuid)
  let capacity = limit
  for (const jobScope of jobScopes) if (capacity > 0) capacity -= yield* deleteJobs(jobScope, tuid, capacity)
  return capacity > 0
})
