/**
 * Reference-counted resources that the components of one tenant layer share. For example, all followers of one event
 * log use one reader, which stops when the last of them leaves.
 */
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import * as Hash from "effect/Hash"
import * as RcMap from "effect/RcMap"
import * as Scope from "effect/Scope"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import type { TenantRuntime } from "./service.ts"

/** A key of the `RcMap` that also says how to create its resource. Objects are compared by identity. */
interface Request extends Equal.Equal {
  readonly key: string | object
  readonly create: Effect.Effect<unknown, never, Scope.Scope>
}

const getMap = memoizeAcrossCopies(
  "sharedResources",
  (_tenant: TenantRuntime): RcMap.RcMap<Request, unknown> =>
    Effect.runSync(Scope.provide(RcMap.make({ lookup: (request: Request) => request.create }), Scope.makeUnsafe()))
)

/**
 * Acquires the resource for `key` until the scope closes. The first user runs `create`, and the last user closes the
 * scope in which it ran. The map itself is never closed, so a resource can be acquired after its tenant layer closed.
 */
export const acquireShared = <A>(
  tenant: TenantRuntime,
  key: string | object,
  create: Effect.Effect<A, never, Scope.Scope>
): Effect.Effect<A, never, Scope.Scope> => {
  const request: Request = {
    key,
    create,
    [Equal.symbol]: (other) => (other as Request).key === key,
    [Hash.symbol]: () => typeof key === "string" ? Hash.string(key) : Hash.random(key)
  }
  return RcMap.get(getMap(tenant), request) as Effect.Effect<A, never, Scope.Scope>
}
