/**
 * Admin operations that inspect or break a server's lock. Breaking a lock requeues its message immediately and counts
 * one failed delivery attempt (rule R19). The lock owner is fenced and can no longer commit.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { signalKey } from "../../transaction/watch.ts"
import * as Header from "../storage/header.ts"
import { ServerKeys } from "../storage/layout.ts"
import { writeHeader } from "../storage/state.ts"
import { LOCK_BROKEN_CAUSE, requeue } from "./requeue.ts"

/** The parts of a definition that are needed to locate and notify a server. */
interface DefinitionInfo {
  readonly name: string
  readonly hosted: boolean
}

const readHeader = (tx: Attempt, keys: ServerKeys): Effect.Effect<Header.ServerHeader | undefined> =>
  Effect.map(
    tx.get(keys.header),
    (bytes) => bytes === undefined ? undefined : Result.getOrUndefined(Header.decode(bytes))
  )

/** Returns the lock of a server, if it is held. */
export const lock = (
  definition: DefinitionInfo,
  tuid: Tuple.Tuple
): Effect.Effect<Option.Option<Header.ServerLock>, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) =>
    Effect.map(
      readHeader(tx, new ServerKeys(tx.prefix, tuid, definition)),
      (header) => Option.fromUndefinedOr(header?.lock)
    ))

/** Breaks the lock of a server. Returns whether the lock was held. */
export const unlock = (definition: DefinitionInfo, tuid: Tuple.Tuple): Effect.Effect<boolean, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const keys = new ServerKeys(tx.prefix, tuid, definition)
    return Effect.flatMap(readHeader(tx, keys), (header) => {
      if (header?.lock === undefined) return Effect.succeed(false)
      const { attempts, token } = header.lock
      writeHeader(tx, keys, { ...header, lock: undefined })
      signalKey(tx.keyspace, tx, keys.header)
      keys.notify(tx)
      return attempts === undefined
        ? Effect.succeed(true)
        : Effect.as(
          requeue(tx, keys, token, { attempts: attempts + 1, threshold: Infinity, cause: LOCK_BROKEN_CAUSE }),
          true
        )
    })
  })
