/**
 * The error for invalid options, shared by servers, jobs and admin operations.
 */
import * as Schema from "effect/Schema"
import { formatElement } from "./formatElement.ts"

/**
 * An option or an argument is invalid. Nothing was started or written.
 *
 * @since 0.1.0
 * @category errors
 */
export class InvalidOption extends Schema.TaggedError<InvalidOption>("effect-dgen/InvalidOption")("InvalidOption", {
  /** The name of the server definition, if the option belongs to a server. */
  server: Schema.optionalKey(Schema.String),
  /** The job type, if the option belongs to a job operation and the type is known. */
  type: Schema.optionalKey(Schema.Unknown),
  /** The name of the option. */
  option: Schema.String,
  /** The requirement that the value violates, such as "must be a duration". */
  problem: Schema.String
}) {
  override get message(): string {
    const detail = `"${this.option}" ${this.problem}`
    if (this.server !== undefined) return `${this.server}: the option ${detail}`
    if (this.type !== undefined) return `jobs of type ${formatElement(this.type)}: the option ${detail}`
    return detail
  }
}
