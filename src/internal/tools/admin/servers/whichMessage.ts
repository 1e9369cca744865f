/**
 * Says which message a question is about. An id tells an operator nothing, and a queue can have many messages with one tag, such
 * as the bookings of different customers.
 */
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import { tryDecode } from "../../../queue/envelope.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { formatTime } from "../display/format.ts"
import { formatJson, printElement } from "../display/tupleSyntax.ts"
import { toDisplayValue, toOptionalDateTime } from "../display/values.ts"
import type * as Input from "../operation/input.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { payloadMask } from "./detail.ts"
import { findServer } from "./list.ts"

const MAX_PAYLOAD_CHARS = 500

/** Describes a stored message of a server, without the redacted parts of its payload. */
export const describeMessage = Effect.fnUntraced(function*(server: Input.Server, message: Uint8Array) {
  const envelope = tryDecode(message)
  if (envelope === undefined) return "The message is unreadable."
  const { caller, key, millis, tag } = envelope
  const mask = payloadMask(yield* readManifest(yield* CurrentAttempt, server.definition), tag)
  const payload = toDisplayValue(envelope.payload, message.length, { mask, values: false })
  const json = payload._tag === "Shown" ? formatJson(payload.value ?? null) : "(hidden)"
  const facts = [
    `It is the ${caller === undefined ? "cast" : "call"} ${sanitizeText(tag)}`,
    millis && `sent at ${formatTime(toOptionalDateTime(millis))}`,
    json !== "null" && `with the payload ${sanitizeText(json, MAX_PAYLOAD_CHARS)}`,
    key !== undefined && `with the idempotency key ${printElement(key)}`
  ]
  return `${facts.filter(Boolean).join(", ")}.`
})

export const describeDeadLetter = Effect.fnUntraced(function*(input: Input.Server & { readonly id: string }) {
  const { keys, tx } = yield* findServer(input)
  const letter = yield* DeadLetters.find(tx, keys, input.id)
  return letter && (yield* describeMessage(input, letter.message))
})
