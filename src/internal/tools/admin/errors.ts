/** The errors of admin operations. An operation that fails with one of them has written nothing. */
import * as Schema from "effect/Schema"
import { formatSuggestion, Suggestions } from "../../base/diagnostics/closestNames.ts"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"

export { InvalidOption }

const NOT_FOUND_HINTS = {
  "tenant": "run `effect-dgen tenants list` to list the tenants of the store",
  "definition": "no server of this definition has been started, hosted or sent a message in this tenant",
  "job type": "no job of this type has been added and no worker has been started for it in this tenant",
  "index": "list the indexes of the definition to see their names and versions",
  "projection": "no process has built its layer in this tenant, or it was removed",
  "workflow": "no process has registered it or started one of its executions in this tenant",
  "execution": "it has not started, its retention has ended, it was removed, or it belongs to another workflow",
  "step": "the history of the execution has no step with this name",
  "timer": "it has fired, was cancelled, or belongs to another server"
} as const
/**
 * No tenant, definition, job type, projection, workflow, execution, step or timer has the name `missing`. Nothing was
 * created or changed. `suggestions` has up to five existing names, closest first. All names are in the syntax of
 * `parseElement`.
 *
 * @since 0.1.0
 * @category errors
 */
export class NameNotFound extends Schema.TaggedError<NameNotFound>("effect-dgen/Admin/NameNotFound")("NameNotFound", {
  kind: Schema.Literals([
    "tenant",
    "definition",
    "job type",
    "index",
    "projection",
    "workflow",
    "execution",
    "step",
    "timer"
  ]),
  missing: Schema.String,
  suggestions: Suggestions
}) {
  override get message(): string {
    return `there is no ${this.kind} ${this.missing}: ${NOT_FOUND_HINTS[this.kind]}${
      formatSuggestion(this.suggestions)
    }`
  }
}

/**
 * No server is stored at this address. `suggestions` has the closest tuids
 * of the definition's servers. `canCreate` is true if the operation was a cast that would have created the server with `create:
 * true`.
 *
 * @since 0.1.0
 * @category errors
 */
export class AddressNotFound
  extends Schema.TaggedError<AddressNotFound>("effect-dgen/Admin/AddressNotFound")("AddressNotFound", {
    definition: Schema.String,
    tuid: Schema.String,
    suggestions: Suggestions,
    canCreate: Schema.optionalKey(Schema.Boolean)
  })
{
  override get message(): string {
    const advice = this.canCreate === true
      ? "To create it, cast with --create or { create: true }"
      : "List the servers to find its address"
    return `there is no server ${this.definition} ${this.tuid}: it has terminated, was killed, or has another address. ${advice}` +
      formatSuggestion(this.suggestions)
  }
}

/**
 * The errors of an operation on one server whose address is invalid or does not exist.
 *
 * @since 0.1.0
 * @category errors
 */
export type ServerLookupError = InvalidOption | NameNotFound | AddressNotFound

/**
 * The errors of an operation on one job type that does not exist or is given an invalid argument.
 *
 * @since 0.1.0
 * @category errors
 */
export type JobTypeLookupError = InvalidOption | NameNotFound

/**
 * The operation must notify a server, but the server's definition has no manifest, so it is unknown whether the server
 * is hosted. Nothing was written. Start or host a server of the definition, then retry.
 *
 * @since 0.1.0
 * @category errors
 */
export class DefinitionUnknown
  extends Schema.TaggedError<DefinitionUnknown>("effect-dgen/Admin/DefinitionUnknown")("DefinitionUnknown", {
    tuid: Schema.String,
    definition: Schema.String,
    problem: Schema.String
  })
{
  override get message(): string {
    return `${this.definition} ${this.tuid}: the server cannot be notified: ${this.problem}`
  }
}

/**
 * A message cannot be cast, because the definition has no cast with this tag or the payload is invalid. Nothing was
 * written.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidMessage
  extends Schema.TaggedError<InvalidMessage>("effect-dgen/Admin/InvalidMessage")("InvalidMessage", {
    definition: Schema.String,
    tag: Schema.String,
    problem: Schema.String
  })
{
  override get message(): string {
    return `${this.definition}: "${this.tag}" cannot be cast: ${this.problem}`
  }
}
