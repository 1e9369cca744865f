/**
 * Admin operations that inspect or break a server's lock. Breaking a lock requeues its message immediately and counts
 * one failed delivery attempt. The lock owner can no longer commit.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { DefinitionInfo } from "../../queue/inbox.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { NO_THRESHOLDS } from "../core/deadLetters/policy.ts"
import { breakLock } from "../core/pipeline/lockedMessage.ts"
import { Headers, ServerKeys } from "../storage/layout/layout.ts"

/** Returns the lock of a server, if it is held. */
export const lock = (definition: DefinitionInfo, tuid: Tuple.Tuple) =>
  withAttempt((tx) => {
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    tx.contendFor(keys, "read")
    const header = Headers.of(keys).get(tx, [])
    return Effect.map(header, (stored) => Option.fromUndefinedOr(stored?.lock))
  })

/** Breaks the lock of a server. Returns whether the lock was held. */
export const unlock = (definition: DefinitionInfo, tuid: Tuple.Tuple): Effect.Effect<boolean, never, Transaction> =>
  withAttempt((tx) => {
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    return Effect.flatMap(Headers.of(keys).get(tx, []), (header) => {
      if (header?.lock === undefined) return Effect.succeed(false)
      // Wakes the consumers or hosts that wait for the lock.
      keys.notify(tx)
      return Effect.as(breakLock(tx, { keys, options: NO_THRESHOLDS }, header), true)
    })
  })
