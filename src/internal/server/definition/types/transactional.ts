/**
 * The types of `callTx`, which runs a server's handler inside the caller's transaction. They make the compiler reject
 * what cannot work there: a server that is not hosted, a call without `transactional: true`, and an action that is not
 * durable. A string or a property name in place of a type is the message that the compiler then shows.
 */
import type * as Effect from "effect/Effect"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type { ErrorOf, PayloadOf, SuccessOf, TimerArgs, TransactionalTag } from "../declarations/protocol.ts"
import type * as Errors from "../errors/errors.ts"
import type { IndexNotReady, UniqueViolation } from "../errors/indexErrors.ts"
import type { HostedAddress } from "../options/options.ts"
import type { DurableTag } from "../outcomes/durable.ts"
import type { OnlyDurableActions } from "../outcomes/outcome.ts"

/**
 * The errors of `callTx`, in addition to the call's declared error. A failed call writes nothing.
 *
 * - `Locked`: a locked handler of the server is running.
 * - `StateError`: the server's state cannot be read, has a newer version than this process knows, or would exceed a
 *   limit (reason `Rejected`).
 * - `PayloadTooLarge`: the payload exceeds the size limit of a message.
 * - `UniqueViolation`: the call would violate a unique index.
 * - `QueueFull`, `IndexNotReady`: the server's handler did not catch that error, or a new unique key cannot be checked yet.
 *
 * @since 0.1.0
 * @category errors
 */
export type CallTxError =
  | Errors.Locked
  | StateError
  | Errors.PayloadTooLarge
  | Errors.QueueFull
  | IndexNotReady
  | UniqueViolation

/**
 * Carries the messages and the tuid type of a hosted definition on its class. A behaviour finds them through the class, so that
 * `Behaviour<Account>` is a complete type annotation.
 *
 * @since 0.1.0
 * @category utility types
 */
export interface HostedMessages<M, Tuid> {
  readonly "~effect-dgen/DgenServer/HostedMessages"?: { readonly messages: M; readonly tuid: Tuid }
}

/** The type of `callTx` for the definition whose class is `Self`. It is callable only if that definition is hosted. */
export type CallTx<Self> = Self extends { readonly Service: infer Service }
  ? keyof HostedMessages<never, never> extends keyof Service ?
    Service extends HostedMessages<infer M, infer Tuid> ? CallTxFunction<M, Tuid> : never
  : { readonly "callTx needs a definition with hosted: true": never }
  : unknown

type CallTxFunction<M, Tuid> = <T extends keyof M & string>(
  tag: T extends TransactionalTag<M> ? T : `callTx cannot send ${T}: define it as a call with transactional: true`,
  ...args: TimerArgs<PayloadOf<M[T]>, HostedAddress<Tuid>>
) => Effect.Effect<SuccessOf<M[T]>, ErrorOf<M[T]> | CallTxError, Transaction>

/**
 * The brand of a request for the action `T`, where `M` are the definition's messages and `A` its actions. It is the
 * definition's name. If the definition has transactional calls, a durable action also gets `OnlyDurableActions`, which
 * the handlers of those calls require of every action that they return.
 */
export type ActionBrand<Name extends string, M, A, T> = [TransactionalTag<M>] extends [never] ? Name
  : T extends DurableTag<A> ? Name & OnlyDurableActions
  : Name
