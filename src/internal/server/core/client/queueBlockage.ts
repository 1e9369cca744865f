/**
 * Finds out why a call gets no reply, for its `CallTimeout`. A server that cannot decode its next message or load its state
 * sends no reply, because another version of the application may still take over. It only stores the problem, and it often
 * runs in another process than the caller.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { reasonOf } from "../../../queue/deadLetterCause.ts"
import * as Queue from "../../../queue/queue.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import { LoadFailures } from "../../storage/state/loadFailure.ts"

const DETAILS = "`effect-dgen servers get` has the details"

/** Of the stored problems, only that of an undeclared field is shown. Any other can quote the data of another caller. */
const describeHead = (head: Queue.Item | undefined): string | undefined => {
  if (head?.firstSeenMillis === undefined) return undefined
  const problem = head.failure?.message ?? ""
  return reasonOf(problem) === "UndeclaredField"
    ? `The queue waits for another version of the application, because ${problem}`
    : `The queue waits for a version of the application that can decode its first message. ${DETAILS}`
}

/** Describes what the store says blocks a server, if anything. It reads once, and ignores a failure of the store. */
export const readBlockage = ({ keys, tenant }: ClientTarget): Effect.Effect<string | undefined> =>
  runTransaction(tenant, (tx) =>
    Effect.map(
      allReads([Queue.peek(tx, keys, 1), LoadFailures.of(keys.ref.indexes).get(tx, [keys.tuid], "snapshot")]),
      ([[head], loadFailure]) => describeHead(head) ?? (loadFailure && `The server cannot load its state. ${DETAILS}`)
    ), { maxAttempts: 1, workClass: "background" }).pipe(Effect.orElseSucceed(() => undefined))
