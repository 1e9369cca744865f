/**
 * What looking and mending can fail with. Nothing was written then.
 */
import * as Schema from "effect/Schema"
import { Suggestions, formatSuggestion } from "../../diagnostics/closestNames.ts"
import { InvalidOption } from "../../diagnostics/invalidOption.ts"

export { InvalidOption }

const NOT_FOUND_HINTS = {
  "tenant": "`effect-dgen tenants` lists the tenants of a store",
  "definition": "no program has started, hosted or sent a message to a server of it in this tenant",
  "job type": "no program has added a job or started a worker of it in this tenant",
  "timer": "it has fired or was cancelled, or it is another server's"
} as const

/**
 * There is no tenant, definition, job type or timer of the name `missing`. Nothing was created or changed. `suggestions` has
 * up to five existing names, the closest first. Names are texts that `parseElement` accepts.
 *
 * @since 0.1.0
 * @category errors
 */
export class NameNotFound extends Schema.TaggedError<NameNotFound>("effect-dgen/Admin/NameNotFound")("NameNotFound", {
  kind: Schema.Literals(["tenant", "definition", "job type", "timer"]),
  missing: Schema.String,
  suggestions: Suggestions
}) {
  override get message(): string {
    return `there is no ${this.kind} ${this.missing}: ${NOT_FOUND_HINTS[this.kind]}${formatSuggestion(this.suggestions)}`
  }
}

/**
 * Nothing is stored at this address. `server` is the name of the definition, and `suggestions` has the closest tuids of its
 * servers. `canCreate` is true if the operation was a cast that the option `create` would have let create the server.
 *
 * @since 0.1.0
 * @category errors
 */
export class ServerNotFound
  extends Schema.TaggedError<ServerNotFound>("effect-dgen/Admin/ServerNotFound")("ServerNotFound", {
    server: Schema.String,
    tuid: Schema.String,
    suggestions: Suggestions,
    canCreate: Schema.optionalKey(Schema.Boolean)
  })
{
  override get message(): string {
    const advice = this.canCreate === true ? "To create it, cast with --create or { create: true }" : "List them again"
    return `there is no server ${this.server} ${this.tuid}: it has ended, was killed, or has another address. ${advice}` +
      formatSuggestion(this.suggestions)
  }
}

/**
 * What an operation on one existing server fails with when its address is invalid or names nothing.
 *
 * @since 0.1.0
 * @category errors
 */
export type ServerLookupError = InvalidOption | NameNotFound | ServerNotFound

/**
 * What an operation on an existing job type fails with when an argument is invalid or the type does not exist.
 *
 * @since 0.1.0
 * @category errors
 */
export type JobTypeLookupError = InvalidOption | NameNotFound

/**
 * What was asked would wake a server, and nothing in the tenant says of what kind it is. Nothing was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class DefinitionUnknown
  extends Schema.TaggedError<DefinitionUnknown>("effect-dgen/Admin/DefinitionUnknown")("DefinitionUnknown", {
    tuid: Schema.String,
    server: Schema.String,
    problem: Schema.String
  })
{
  override get message(): string {
    return `the server ${this.server} ${this.tuid} cannot be woken: ${this.problem}`
  }
}

/**
 * A message cannot be sent to the server: its definition has no cast of that name, or it takes another payload. Nothing
 * was written.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidMessage
  extends Schema.TaggedError<InvalidMessage>("effect-dgen/Admin/InvalidMessage")("InvalidMessage", {
    server: Schema.String,
    tag: Schema.String,
    problem: Schema.String
  })
{
  override get message(): string {
    return `${this.server}: "${this.tag}" cannot be cast: ${this.problem}`
  }
}
