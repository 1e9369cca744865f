/** Validates the path that names a tenant, such as `["my-app", "counters"]`, before it becomes part of a stored key. */
import * as Effect from "effect/Effect"
import { KEY_LIMIT_BYTES, KEY_PREFIX_ALLOWANCE_BYTES } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { formatJson } from "../../base/encoding/tuple/syntax.ts"
import { isPathName } from "../keys/layout.ts"

/**
 * Maximum size in bytes of a packed path. The path is stored inside a key, so it must leave room for the store's
 * prefix.
 */
const MAX_PATH_BYTES = KEY_LIMIT_BYTES - 2 * KEY_PREFIX_ALLOWANCE_BYTES

export const failInvalid = (message: string): Effect.Effect<never, BackendError> =>
  Effect.fail(backendError("InvalidArgument", message))

/** Fails with `InvalidArgument` unless `path` is a valid tenant path. */
export const checkPath = (operation: string, path: ReadonlyArray<string>): Effect.Effect<void, BackendError> => {
  // `every` skips the holes of a sparse array, so copy the array first.
  if (!Array.isArray(path) || path.length === 0 || !Array.from(path).every(isPathName)) {
    return failInvalid(`${operation}: the path must be one or more non-empty strings, such as ["my-app", "counters"]`)
  }
  const bytes = Tuple.pack(path).length
  const problem = `a path of ${bytes} bytes exceeds the limit of ${MAX_PATH_BYTES} bytes. Use shorter names`
  return bytes <= MAX_PATH_BYTES ? Effect.void : failInvalid(`${operation}: ${problem}`)
}

/** Formats a tenant path in the syntax of the CLI's `--tenant`. */
export const formatTenantPath = (path: ReadonlyArray<string>): string =>
  path.some((name) => name.includes("/") || name.startsWith("[") || !/^[\x20-\x7e]*$/.test(name))
    ? formatJson(path)
    : path.join("/")
