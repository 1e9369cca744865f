/**
 * Finds out whether a cast that an operator has just sent becomes a dead letter. Its success only means that the message is
 * queued. The host can still refuse it, for example with a filter of the schema that the tools do not know.
 */
import * as Effect from "effect/Effect"
import * as Schedule from "effect/Schedule"
import { isDeepStrictEqual } from "node:util"
import { allReads } from "../../../base/runtime/eager.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import type * as Input from "../operation/input.ts"
import { runTransaction } from "../operation/scan.ts"
import { readRegistry, serverRoles } from "../shared/liveness.ts"
import { readServerSummary, serverKeysFor } from "./list.ts"

/** The number of rows among which a cast's dead letter is sought, from the latest backwards. */
export const MAX_DEAD_LETTER_ROWS = 100

/** Twenty looks, which take about two seconds. */
const POLLING = { schedule: Schedule.spaced(100), times: 20 }

type Cast = Input.Server & { readonly tag: string; readonly payload: unknown }

const readOutcome = ({ definition: name, payload, tag, tuid }: Cast, lastId: string) =>
  runTransaction(Effect.fnUntraced(function*(tx) {
    const [letters, { row }, registry] = yield* allReads([
      DeadLetters.peekLast(tx, serverKeysFor(tx, { name, tuid }), MAX_DEAD_LETTER_ROWS),
      readServerSummary(tx, { name, tuid }),
      readRegistry(tx)
    ])
    const letter = letters.findLast((each) => {
      const envelope = DeadLetters.isUpTo(each, lastId) ? undefined : tryDecode(each.message)
      return envelope?.tag === tag && isDeepStrictEqual(envelope.payload ?? null, payload ?? null)
    })
    const isHeldUp = row.lock !== undefined || row.attempts > 0 || registry.lacks(...serverRoles(name))
    return { letter, mayChangeSoon: letter === undefined && row.queueLength > 0 && !isHeldUp }
  }))

/**
 * Returns a dead letter with the cast's tag and payload that is later than `lastId`. It waits briefly, and only while the
 * server's queue can move.
 */
export const awaitDeadLetter = (cast: Cast, lastId: string) =>
  readOutcome(cast, lastId).pipe(
    Effect.repeat({ ...POLLING, while: ({ mayChangeSoon }) => mayChangeSoon }),
    Effect.map(({ letter }) => letter)
  )
