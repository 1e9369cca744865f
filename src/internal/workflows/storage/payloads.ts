/**
 * The stored payload of an execution. Its _mask_ tells tools which parts are redacted. Its _salt_ tells the execution
 * from others with the same id.
 */
import * as Effect from "effect/Effect"
import type * as Workflow from "effect/workflow/Workflow"
import { computeExecutionId, keyOf, toStoredKey } from "./executionKeys.ts"
import type { Address, Masked, Origin } from "./layout.ts"
import { currentStarter } from "./startingServer.ts"
import { checkStorable, encodeValue, storedMaskOf } from "./values.ts"

export interface StoredPayload extends Masked, Origin {
  readonly value: unknown
  readonly salt: string
}

/**
 * Encodes the payload of a start, and adds its idempotency key and the server that starts it, by which tools find the
 * execution. A payload that cannot be stored is a defect.
 */
export const encodePayload = Effect.fnUntraced(function*(
  tenant: { readonly prefix: Uint8Array },
  workflow: Workflow.Any,
  address: Address,
  payload: unknown,
  key = keyOf(workflow, payload)
): Effect.fn.Return<Omit<StoredPayload, "salt">, Error> {
  const mask = storedMaskOf(workflow.payloadSchema)
  const subject = { address, name: "the payload" }
  const value = yield* encodeValue(subject, workflow.payloadSchema, payload)
  const starter = currentStarter(tenant, yield* Effect.context<never>())
  // The key is stored only if it cannot contain a secret, and leads to this id. A random key, for example, does not.
  const hasKey = mask === false && computeExecutionId(address.workflow, key) === address.id
  return {
    ...yield* checkStorable(subject, { value, mask }),
    ...hasKey && { key: toStoredKey(address.workflow, key) },
    ...starter && { starter }
  }
}, Effect.orDie)
