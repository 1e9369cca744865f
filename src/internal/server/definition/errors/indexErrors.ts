/** The errors of secondary indexes. */
import * as Schema from "effect/Schema"
import { serverFields } from "./errors.ts"

/**
 * A message would have given its server a key that another server has in the unique index `index`. The message changed
 * nothing. The error names neither the key nor the other server, because they can be secret.
 *
 * @since 0.1.0
 * @category errors
 */
export class UniqueViolation extends Schema.TaggedError<UniqueViolation>("effect-dgen/DgenServer/UniqueViolation")(
  "UniqueViolation",
  { ...serverFields, index: Schema.String }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: another server has the same key in the unique index "${this.index}". ` +
      "The message changed nothing. Use another value"
  }
}

const NOT_READY_REASONS = {
  unregistered: "no host has registered it, or it is being dropped. Run a host of this application version",
  backfill: "the hosts are still backfilling it. Retry later",
  unindexed: "an application version without this index has changed servers that no host has indexed yet. Retry later",
  problems: "the index keys of a server cannot be computed, so the result could lack that server. List such servers " +
    "with the command \"indexes problems\", and repair their states or the index function"
}

/**
 * A query or the insertion of a unique key cannot be answered correctly yet. A message that does not catch this error is
 * retried after a delay. `reason` is one of:
 *
 * - `unregistered`: no host has registered any version of the index, or this version is being dropped.
 * - `backfill`: the hosts have yet to visit more than 5,000 servers.
 * - `unindexed`: an application version without the index has changed that many servers since.
 * - `problems`: the query may select a server whose keys cannot be computed. `Admin.indexes.problems` lists them.
 *
 * `Admin.indexes.find` cannot compute keys, so it fails as soon as the index does not cover one server.
 *
 * @since 0.1.0
 * @category errors
 */
export class IndexNotReady extends Schema.TaggedError<IndexNotReady>("effect-dgen/DgenServer/IndexNotReady")(
  "IndexNotReady",
  {
    server: Schema.String,
    index: Schema.String,
    version: Schema.Number,
    reason: Schema.Literals(["unregistered", "backfill", "unindexed", "problems"])
  }
) {
  override get message(): string {
    const reason = NOT_READY_REASONS[this.reason]
    return `${this.server}: version ${this.version} of the index "${this.index}" is not ready, because ${reason}`
  }
}

/** The defect for a new state whose keys cannot be computed or stored. */
export class InvalidIndexKeys extends Error {
  override readonly name = "InvalidIndexKeys"
}
