/**
 * Encodes the payload of a new workflow execution, with what tools need in order to show and find the execution without
 * the application's code: a `mask` that says which parts are secret, the idempotency `key`, and the server that has
 * started it.
 */
import * as Effect from "effect/Effect"
import type * as Workflow from "effect/workflow/Workflow"
import { computeExecutionId, keyOf, toStoredKey } from "./executionKeys.ts"
import type { Address, Masked, Origin } from "./layout.ts"
import { currentStarter } from "./startingServer.ts"
import { checkStorable, encodeValue, storedMaskOf } from "./values.ts"

export interface StoredPayload extends Masked, Origin {
  readonly value: unknown
  /**
   * An id can be used again once its execution is removed. The salt gives each use its own random numbers and its own
   * idempotency keys for other systems.
   */
  readonly salt: string
}

/** Returns all of a `StoredPayload` but its salt. A payload that cannot be stored is a defect. */
export const encodePayload = Effect.fnUntraced(function*(
  tenant: { readonly prefix: Uint8Array },
  workflow: Workflow.Any,
  address: Address,
  payload: unknown,
  idempotencyKey = keyOf(workflow, payload)
): Effect.fn.Return<Omit<StoredPayload, "salt">, Error> {
  // It is `false` if the schema has no secret.
  const mask = storedMaskOf(workflow.payloadSchema)
  const subject = { address, name: "the payload" }
  const value = yield* encodeValue(subject, workflow.payloadSchema, payload)
  const starter = currentStarter(tenant, yield* Effect.context<never>())
  // The key is stored only if it cannot contain a secret, and leads to this id. A random key, for example, does not.
  const mayStoreKey = mask === false && computeExecutionId(address.workflow, idempotencyKey) === address.id
  return {
    ...yield* checkStorable(subject, { value, mask }, "entry"),
    ...mayStoreKey && { key: toStoredKey(address.workflow, idempotencyKey) },
    ...starter && { starter }
  }
}, Effect.orDie)
