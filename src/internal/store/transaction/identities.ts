/**
 * Gives an _identity_ to each message, timer or job that a transaction creates: the id by which other systems recognize
 * a repeated request. In a server's handler, it is derived from the message being handled, so a handler that runs again
 * produces the same ids (`base/encoding/identity.ts`). By default it is derived from the transaction's id, which only
 * the attempts of that transaction share.
 */
import { type Creation, IdentitySource } from "../../base/encoding/identity.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { Attempt } from "./attempt/attempt.ts"

/**
 * Returns the source of the server's handler that runs in the attempt, or else that of the transaction. A transaction's
 * id is new, and the same in all its attempts.
 */
export const identitiesOf = (tx: Attempt): IdentitySource => {
  tx.identities ??= new IdentitySource(tx.transactionId, "transaction", false)
  return tx.identities
}

/** Returns the identity of work that the attempt creates. */
export const nextIdentity = (tx: Attempt, creation: Creation): string => identitiesOf(tx).next(creation)

/**
 * The source of the job's handler, locked handler or action that the fiber runs. Only the workflow executions that such
 * code starts take their identities from it.
 */
export const SideEffectIdentities = optionalReference<IdentitySource>("SideEffectIdentities")
