/** Validation of a tenant's path, for every operation that takes one. */
import * as Effect from "effect/Effect"
import { KEY_LIMIT_BYTES, KEY_PREFIX_ALLOWANCE_BYTES } from "../../Backend.ts"
import { BackendError, InvalidArgument } from "../../BackendError.ts"
import * as Tuple from "../../Tuple.ts"
import { isPathName } from "./layout.ts"

/** A path is part of a key of the store; the rest is room for what the store puts before it. */
const MAX_PATH_BYTES = KEY_LIMIT_BYTES - 2 * KEY_PREFIX_ALLOWANCE_BYTES

const failInvalid = (message: string): Effect.Effect<never, BackendError> =>
  Effect.fail(new BackendError({ reason: new InvalidArgument({ message }) }))

/** Fails with `InvalidArgument` unless a tenant can have this path. */
export const checkPath = (operation: string, path: ReadonlyArray<string>): Effect.Effect<void, BackendError> => {
  // `every` would pass over the holes of an array
  const ok = Array.isArray(path) && path.length > 0 &&
    Array.from(path).every(isPathName)
  if (!ok) {
    return failInvalid(`${operation}: the path must be one or more non-empty strings, such as ["my-app", "counters"]`)
  }
  const bytes = Tuple.pack(path).length
  return bytes <= MAX_PATH_BYTES
    ? Effect.void
    : failInvalid(`${operation}: the path has ${bytes} bytes, and at most ${MAX_PATH_BYTES} fit: shorten its names`)
}
