/**
 * The error for invalid options, shared by servers, jobs and admin operations.
 */
import * as Schema from "effect/Schema"
import { formatElement } from "./formatElement.ts"

/**
 * An option or an argument is invalid. Nothing was started or written. An unknown option, such as `idempotencykey`, is
 * invalid too, and the error lists the valid ones.
 *
 * `option` is `"tag"` for a message that the definition does not have or the operation cannot send, `"payload"` for a
 * payload that `Admin.servers.cast` rejects, and `"id"` for an invalid id. The id of a job must be a tuple element of at
 * most 4,000 bytes.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidOption extends Schema.TaggedError<InvalidOption>("effect-dgen/InvalidOption")("InvalidOption", {
  /** The name of the server definition, if the option belongs to a server. */
  server: Schema.optionalKey(Schema.String),
  /** The address of the server, if a message was rejected. */
  tuid: Schema.optionalKey(Schema.String),
  /** The tag of the message, if a message was rejected. */
  tag: Schema.optionalKey(Schema.String),
  /** The job type, if the option belongs to a job operation and the type is known. */
  type: Schema.optionalKey(Schema.Unknown),
  /** The name of the option or the argument. */
  option: Schema.String,
  /** The requirement that the value violates, such as "must be a duration". */
  problem: Schema.String
}) {
  override get message(): string {
    if (this.tag !== undefined) return `${this.server} ${this.tuid}: "${this.tag}": ${this.problem}`
    const detail = `"${this.option}" ${this.problem}`
    if (this.server !== undefined) return `${this.server}: the option ${detail}`
    if (this.type !== undefined) return `jobs of type ${formatElement(this.type)}: the option ${detail}`
    return detail
  }
}

/**
 * The `InvalidOption` for an operation that an existing object does not allow, such as requeuing a damaged durable
 * action. The audit trail omits other rejected input, which may be a misplaced secret, but keeps the input of this one.
 */
export class RefusedByTarget extends InvalidOption {}
