/**
 * Decodes the values that wait in an execution's mailboxes, for a deployment check. The replay decodes only those that the
 * function takes at once, but new code that cannot decode a later one would stop the execution days after the deploy.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { findReservedByKey, fromValueName, RESERVED } from "../../executions/reservedDeferreds.ts"
import type { AnyMailbox } from "../definition/mailboxTypes.ts"
import type { Run } from "../run/runState.ts"
import { decodeExit } from "../storage/exits.ts"
import { fromEventKey, problemOf } from "../storage/layout.ts"
import { CurrentDecodeObserver } from "../storage/values.ts"
import { listDefinitions, schemasOf, subjectOf } from "./definitions.ts"
import { takesOf } from "./takes.ts"

/** Returns the names of the mailboxes that have got a value. */
export const listMailboxes = ({ history }: Run): ReadonlySet<string> =>
  new Set(
    history.entries.keys()
      .filter((key) => findReservedByKey(key) === RESERVED.mailboxValue)
      .map((key) => fromValueName(String(fromEventKey(key)[1])).mailbox)
  )

export const hasReached = (run: Run, mailbox: string): boolean => takesOf(run).definitions.has(mailbox)

const decodeWaiting = (run: Run, mailbox: AnyMailbox): Effect.Effect<void, Error> =>
  Effect.forEach(
    takesOf(run).listWaiting(mailbox.name),
    (stored) => decodeExit(subjectOf(mailbox, run.address), schemasOf(mailbox), stored),
    { discard: true }
  )

/**
 * Returns the problem with the first value that does not decode. If the function has not reached a mailbox, any definition
 * with that name may be the one that it will use, so one that fits is enough.
 */
export const findUndecodable = Effect.fnUntraced(function*(run: Run): Effect.fn.Return<string | undefined> {
  for (const name of listMailboxes(run)) {
    const used = takesOf(run).definitions.get(name)
    const candidates = used === undefined ? listDefinitions(name) : [used]
    const decodeAll = Effect.forEach(candidates, (mailbox) => Effect.result(decodeWaiting(run, mailbox)))
    // The observer reports the fields that a schema ignores, which says nothing if that schema is another workflow's.
    const results = yield* Effect.provideContext(
      candidates.length === 1 ? decodeAll : Effect.provideService(decodeAll, CurrentDecodeObserver, undefined),
      run.services.realContext
    )
    if (results.length > 0 && results.every(Result.isFailure)) return problemOf(run.address, results.at(-1)!.failure)
  }
  return undefined
})
