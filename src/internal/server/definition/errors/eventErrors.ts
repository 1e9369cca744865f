/** The errors of reading an event log. */
import * as Schema from "effect/Schema"
import { serverFields } from "./errors.ts"

/**
 * The event of a cursor is no longer in the log, so the events after it may be incomplete. Discard what was derived
 * from the log, and read it again without a cursor. The cause is one of:
 *
 * - Retention has deleted later events, or the last event of a terminated server.
 * - The server was killed or purged.
 * - The store has lost the event in a restore.
 *
 * @since 0.1.0
 * @category errors
 */
export class CursorExpired
  extends Schema.TaggedError<CursorExpired>("effect-dgen/DgenServer/CursorExpired")("CursorExpired", {
    ...serverFields,
    /** Absent if the reader had no cursor yet, and in the errors of a proxy. */
    cursor: Schema.optionalKey(Schema.String)
  })
{
  override get message(): string {
    return `${this.server} ${this.tuid}: the event cursor has expired, because events were trimmed, deleted or lost in a restore. Discard what you derived from the log, and read it again without a cursor`
  }
}

/**
 * A stored event cannot be decoded. The `reason` is `NewerVersion` if a newer version of the application emitted it,
 * and `Invalid` if it is damaged, does not match its schema or cannot be migrated. A reader can skip the event by
 * continuing from `cursor`.
 *
 * @since 0.1.0
 * @category errors
 */
export class UndecodableEvent extends Schema.TaggedError<UndecodableEvent>("effect-dgen/DgenServer/UndecodableEvent")(
  "UndecodableEvent",
  {
    ...serverFields,
    cursor: Schema.String,
    reason: Schema.Literals(["NewerVersion", "Invalid"]),
    problem: Schema.String
  }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the event ${this.cursor} cannot be decoded: ${this.problem}. ` +
      (this.reason === "NewerVersion"
        ? "Upgrade this process"
        : "Correct the schema of the events, or skip this event by reading on from this error's cursor")
  }
}
