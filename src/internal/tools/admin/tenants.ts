/**
 * The tenants of a store, by the directories that it has. A path that only stands before others is none, where the store
 * tells them apart.
 */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { MAX_CANDIDATES, closestNames } from "../../diagnostics/closestNames.ts"
import { checkPath } from "../../tenant/path.ts"
import { NameNotFound } from "./errors.ts"
import { formatElement } from "./tupleSyntax.ts"

/** Whether there is a tenant; `undefined` where the store does not say. */
export const exists = (path: ReadonlyArray<string>): Effect.Effect<boolean | undefined, BackendError, Backend> =>
  Effect.andThen(
    checkPath("Admin.tenants.exists", path),
    Effect.flatMap(Backend, ({ directory }) => directory.exists?.(path) ?? Effect.undefined)
  )

const descendants = (
  directory: Backend["Service"]["directory"],
  path: ReadonlyArray<string>
): Stream.Stream<ReadonlyArray<string>, BackendError> =>
  Stream.flatMap(
    Stream.fromIterableEffect(directory.list?.(path) ?? Effect.succeed([])),
    (name) => {
      const childPath = [...path, name]
      const child = Effect.map(directory.exists?.(childPath) ?? Effect.succeed(true), (isTenant) => isTenant ? [childPath] : [])
      return Stream.concat(Stream.fromIterableEffect(child), Stream.suspend(() => descendants(directory, childPath)))
    }
  )

/** A directory lists all names below a path at once, so the search for suggestions is bounded by time as well. */
const SUGGESTION_TIMEOUT_MILLIS = 2_000

const tenantNotFound = Effect.fnUntraced(function*(
  path: ReadonlyArray<string>
): Effect.fn.Return<never, NameNotFound | BackendError, Backend> {
  const { directory } = yield* Backend
  const siblings = path.length > 1 ? descendants(directory, path.slice(0, -1)) : Stream.empty
  const candidates = yield* Stream.concat(siblings, descendants(directory, [])).pipe(
    Stream.take(MAX_CANDIDATES),
    Stream.interruptWhen(Effect.sleep(SUGGESTION_TIMEOUT_MILLIS)),
    Stream.runCollect
  )
  const missing = formatElement(path)
  return yield* new NameNotFound({
    kind: "tenant",
    missing,
    suggestions: closestNames(missing, candidates.map(formatElement))
  })
})

/** Fails if the store says that there is no such tenant. `Tenant.layer` would create it. */
export const requireTenant = (path: ReadonlyArray<string>): Effect.Effect<void, NameNotFound | BackendError, Backend> =>
  Effect.flatMap(exists(path), (isTenant) => isTenant === false ? tenantNotFound(path) : Effect.void)

/** The paths of all tenants, or of those below a path, in the order of their names. */
export const listAllTenants = (
  under: ReadonlyArray<string> = []
): Stream.Stream<ReadonlyArray<string>, NameNotFound | BackendError, Backend> =>
  Stream.unwrap(Effect.gen(function*() {
    const { directory } = yield* Backend
    if (Array.isArray(under) && under.length === 0) return descendants(directory, under)
    yield* checkPath("Admin.tenants.list", under)
    return Stream.orElseIfEmpty(descendants(directory, under), () => Stream.fromEffectDrain(requireTenant(under)))
  }))
