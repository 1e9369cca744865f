/** The errors of admin operations. An operation that fails with one of them has written nothing. */
import * as Schema from "effect/Schema"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { NameNotFound } from "../../base/diagnostics/nameNotFound.ts"

export { InvalidOption, NameNotFound }

/**
 * The errors of an operation that is given an invalid argument, or a name that does not exist.
 *
 * @since 0.1.0
 * @category errors
 */
export type LookupError = InvalidOption | NameNotFound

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
