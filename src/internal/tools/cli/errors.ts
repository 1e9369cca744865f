/**
 * The CLI's errors and exit codes: 0 success, 1 failure, 2 invalid arguments, 3 not found, 4 deletion not confirmed, 5
 * check found problems. `deploy check` also has 6 for an unreadable store and 7 for an unusable layer.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"

/** The arguments are invalid. */
export class UsageError extends Schema.TaggedError<UsageError>("effect-dgen/UsageError")("UsageError", {
  message: Schema.String,
  /** The help of the command whose arguments could not be parsed. */
  help: Schema.optional(Schema.String)
}) {}

/** The requested object does not exist. */
export class NotFound extends Schema.TaggedError<NotFound>("effect-dgen/cli/NotFound")("NotFound", {
  message: Schema.String
}) {}

/** A deletion was not confirmed. */
export class NotConfirmed extends Schema.TaggedError<NotConfirmed>("effect-dgen/cli/NotConfirmed")("NotConfirmed", {
  message: Schema.String
}) {}

/** A `check` command found problems. */
export class CheckFailed extends Schema.TaggedError<CheckFailed>("effect-dgen/cli/CheckFailed")("CheckFailed", {
  message: Schema.String
}) {}

/** `deploy check` has no result, because it could not read the store. */
export class StoreUnreadable
  extends Schema.TaggedError<StoreUnreadable>("effect-dgen/cli/StoreUnreadable")("StoreUnreadable", {
    message: Schema.String
  })
{}

/** A command with `--under` has failed in some tenants. `exitCode` is that of their errors if they agree, and otherwise 1. */
export class TenantsFailed extends Schema.TaggedError<TenantsFailed>("effect-dgen/cli/TenantsFailed")("TenantsFailed", {
  message: Schema.String,
  exitCode: Schema.Int
}) {}

/** Disk space could not be reclaimed. */
export class VacuumFailed extends Schema.TaggedError<VacuumFailed>("effect-dgen/cli/VacuumFailed")("VacuumFailed", {
  message: Schema.String
}) {}

/** A new project could not be written. */
export class InitFailed extends Schema.TaggedError<InitFailed>("effect-dgen/cli/InitFailed")("InitFailed", {
  message: Schema.String
}) {}

export const failUsage = (message: string): Effect.Effect<never, UsageError> => Effect.fail(new UsageError({ message }))

export const NOT_FOUND_EXIT_CODE = 3

const EXIT_CODES = new Map([
  ["UsageError", 2],
  ["InvalidOption", 2],
  ["NotConfirmed", 4],
  ["CheckFailed", 5],
  ["StoreUnreadable", 6],
  ["InvalidLayer", 7]
])

/** Returns the exit code for an error. */
export const exitCodeFor = (error: unknown): number => {
  if (error instanceof TenantsFailed) return error.exitCode
  const tag = Predicate.hasProperty(error, "_tag") ? String(error._tag) : ""
  if (tag.endsWith("NotFound")) return NOT_FOUND_EXIT_CODE
  return EXIT_CODES.get(tag) ?? 1
}
