/** The errors for a payload of a message, an action or an event that cannot be stored. */
import * as Result from "effect/Result"
import { VALUE_LIMIT_BYTES } from "../../../../Backend.ts"
import { atField } from "../../../base/diagnostics/location.ts"
import { type CodecProblem, reportingProblem } from "../../../base/encoding/codec.ts"
import { InvalidPayload, PayloadTooLarge } from "../../definition/errors/errors.ts"
import { type AddressedServer, serverIdentity } from "./layout.ts"

/** Maximum size of an encoded message, in bytes. The rest of a transaction is reserved for state changes. */
export const MAX_MESSAGE_BYTES = 50 * VALUE_LIMIT_BYTES

export const invalidPayload = (server: AddressedServer, tag: string, cause: CodecProblem) =>
  reportingProblem(
    cause,
    new InvalidPayload({ ...serverIdentity(server), tag, field: cause.field, problem: cause.problem })
  )

/** Fails if an encoded payload exceeds `limitBytes`. */
export const checkPayloadSize = (server: AddressedServer, tag: string, bytes: Uint8Array, limitBytes: number) =>
  bytes.length <= limitBytes
    ? Result.succeed(bytes)
    : Result.fail(new PayloadTooLarge({ ...serverIdentity(server), tag, bytes: bytes.length, limitBytes }))

/** Describes a value that its schema rejects. */
export const describeMismatch = (subject: string, { field, problem }: CodecProblem): string =>
  `${subject} does not match its schema${atField(field)}: ${problem}`
