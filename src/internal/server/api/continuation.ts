/**
 * Implements a definition's `continuation`: the cast that a server receives when a job ends (`onEnd`). It is stored
 * with the job as an address and a tag, so the process that ends the job can send it without the server's definition.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { formatValue } from "../../base/diagnostics/formatValue.ts"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { type Continuation, fromSource } from "../../jobs/definition/continuation.ts"
import { validateContinuationTag, validateEncodedPayload } from "../definition/declarations/continuations.ts"
import type { Definition } from "../definition/model/model.ts"
import { formatTuid } from "../storage/layout/layout.ts"
import { encodeTuid } from "../storage/layout/tuid.ts"
import { declarePayloadSecrets } from "../storage/manifest/manifest.ts"

/** The arguments are validated by the transaction that stores the continuation. */
export const makeContinuation = (definition: Definition, tag: string, address: unknown): Continuation<unknown> =>
  fromSource({
    resolve: (tx) => {
      const { hosted, messages, name } = definition
      const encoded = encodeTuid(definition, address)
      if (Result.isFailure(encoded)) return Effect.die(encoded.failure)
      const tuid = encoded.success
      const problem = validateContinuationTag(messages, tag)
      if (problem !== undefined) {
        return Effect.die(
          new InvalidOption({ server: name, tuid: formatTuid(tuid), tag: formatValue(tag), option: "tag", problem })
        )
      }
      // The process that sends the message may not know which of its parts are secret.
      return Effect.as(declarePayloadSecrets(tx, definition), { name, hosted, tuid, tag })
    },
    validate: (payload) => validateEncodedPayload(definition.messages, tag, payload)
  })
