/**
 * Tracks which server's handler is running in a transaction, so that the handler can cast, set a timer or emit an event
 * for its own server without naming it. Handlers nest through `callTx`, so the current server has a chain of callers.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { identitiesOf } from "../../../store/transaction/operations/identities.ts"
import type { Definition } from "../../definition/model/model.ts"
import { ServerKeys } from "./layout.ts"
import type { Recipient } from "./target.ts"

const CURRENT_SERVER = Symbol.for("effect-dgen/server/self")

/** Records which server's handlers run in this transaction from now on. */
export const setCurrentServer = (tx: Attempt, { definition, keys }: Recipient): void =>
  tx.setLocal(CURRENT_SERVER, { definition, keys, caller: tx.getLocal(CURRENT_SERVER) } satisfies CurrentServer)

/** Returns a function that makes the current handler, if any, current again. A `callTx` runs it when its callee has finished. */
export const restoreCurrentServer = (tx: Attempt): () => void => {
  const current = tx.getLocal(CURRENT_SERVER)
  const identities = identitiesOf(tx)
  return () => {
    tx.setLocal(CURRENT_SERVER, current)
    tx.identities = identities
  }
}

interface CurrentServer {
  readonly definition: Definition
  readonly keys: ServerKeys
  /** The server whose handler called this one with `callTx`. */
  readonly caller: CurrentServer | undefined
}

/** Returns whether a handler of the recipient is running in this transaction. */
export const isCurrentServer = (tx: Attempt, { keys }: Recipient): boolean => {
  for (let server = tx.getLocal<CurrentServer>(CURRENT_SERVER); server !== undefined; server = server.caller) {
    if (Tuple.equalsBytes(server.keys.prefix, keys.prefix)) return true
  }
  return false
}

/** Returns whether these are the keys of the server whose handler is running. */
export const areCurrentKeys = (tx: Attempt, keys: ServerKeys): boolean =>
  tx.getLocal<CurrentServer>(CURRENT_SERVER)?.keys.prefixString === keys.prefixString

/** What an operation on a server needs inside a transaction. Such an operation begins as soon as it is called. */
export interface ServerAccess {
  readonly tx: Attempt
  readonly server: Recipient
  /** The context of the calling fiber. */
  readonly context: Context.Context<never>
}

export type ServerOperation<A, E> = (access: ServerAccess) => Effect.Effect<A, E, Transaction>

/**
 * A handler that addresses its own server gets the `ServerKeys` object that is already in use, and so shares the row of
 * timers that was loaded with it.
 */
const findServer = (tx: Attempt, definition: Definition, tuid: Tuple.Tuple): Recipient => {
  const current = tx.getLocal<CurrentServer>(CURRENT_SERVER)
  const isCurrent = current?.definition === definition && current.keys.tuid === tuid
  return isCurrent ? current : { definition, keys: new ServerKeys(tx.prefix, tuid, definition) }
}

/** Runs an operation on a server in the current transaction. */
export const withServer = <A, E>(
  definition: Definition,
  tuid: Tuple.Tuple,
  use: ServerOperation<A, E>
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx, context) => use({ tx, server: findServer(tx, definition, tuid), context }))

/** Runs an operation on the server whose handler is running. Dies outside a handler of `definition`. */
export const withCurrentServer = <A, E>(
  definition: Definition,
  operation: string,
  use: ServerOperation<A, E>
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx, context) => {
    const current = tx.getLocal<CurrentServer>(CURRENT_SERVER)
    return current?.definition.name === definition.name
      ? use({ tx, server: findServer(tx, definition, current.keys.tuid), context })
      : Effect.die(
        new TypeError(`${definition.name}.${operation} can only be used inside a handler of ${definition.name}`)
      )
  })
