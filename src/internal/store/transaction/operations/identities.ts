/**
 * Gives each message, timer or job that a transaction creates its _identity_: the id from which its idempotency keys
 * for other systems are derived. A random id would not do. If a handler that requests a payment runs again after a
 * restore, the request must get the same key, or the provider charges twice.
 *
 * An `IdentitySource` therefore derives each id from that of its cause (`base/encoding/identity.ts`). In a server's
 * handler, the cause is the message being handled. Otherwise it is the transaction, whose attempts share one id.
 */
import { type Creation, IdentitySource } from "../../../base/encoding/identity.ts"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"
import type { Attempt } from "../attempt/attempt.ts"

/**
 * Returns the source that a server's handler has set on the attempt, or else one that derives from the transaction's
 * id.
 */
export const identitiesOf = (tx: Attempt): IdentitySource => {
  tx.identities ??= new IdentitySource(tx.transactionId, "transaction", false)
  return tx.identities
}

/** Returns the identity of new work. `creation` describes that work by its kind, its target and its payload. */
export const nextIdentity = (tx: Attempt, creation: Creation): string => identitiesOf(tx).next(creation)

/**
 * The source for code that runs outside a transaction: a job's handler, a locked handler or an action. Only the
 * workflow executions that such code starts take their identities from it.
 */
export const SideEffectIdentities = optionalReference<IdentitySource>("SideEffectIdentities")
