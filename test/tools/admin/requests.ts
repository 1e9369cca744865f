/** Sends requests to a dashboard without a socket. */
import { Effect, type Scope } from "effect"
import { Dashboard } from "effect-dgen"
import { HttpEffect, HttpRouter } from "effect/http"
import { MUTATION_HEADERS } from "../dashboard/support.ts"

/**
 * Creates a dashboard guarded by `authorize` and returns a function that sends a request to it. A string is the path of
 * a query; an object is the body of a mutation.
 */
export const dashboard = Effect.fnUntraced(function*(authorize: (access: Dashboard.Access) => boolean) {
  const layer = Dashboard.layer({ authorize: (access) => Effect.succeed(authorize(access)) })
  const app = yield* HttpRouter.toHttpEffect(layer)
  const handle = HttpEffect.toWebHandlerWith<Scope.Scope, never>(yield* Effect.context<Scope.Scope>())(app as never)
  return (request: string | object) =>
    Effect.promise(async () => {
      const response = await handle(
        typeof request === "string"
          ? new Request(`http://shop.example/dgen/api/${request}`)
          : new Request("http://shop.example/dgen/api/mutate", {
            method: "POST",
            headers: MUTATION_HEADERS,
            body: JSON.stringify(request)
          })
      )
      return { status: response.status, text: ((await response.json()) as { message: string }).message }
    })
})
