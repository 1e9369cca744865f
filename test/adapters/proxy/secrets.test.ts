/** Tests that neither an HTTP response nor the log quotes a secret of a request that a schema rejects. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema, type Scope } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { HttpEffect, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { captureLogs } from "../../server/support.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { SECRET } from "../../support/secretSchemas.ts"

const Quoting = Schema.Redacted(Schema.String.check(Schema.makeFilter((pin) => `${pin} is no pin`)))
const Throwing = Schema.Redacted(Schema.String.check(Schema.makeFilter((pin) => BigInt(pin) > 0n)))

class Vault extends DgenServer.Service<Vault>()("Vault", {
  hosted: true,
  state: Schema.Null,
  messages: {
    Quote: DgenServer.cast({ payload: { name: Schema.NonEmptyString, pin: Quoting } }),
    Throw: DgenServer.cast({ payload: { pin: Throwing } }),
    Count: DgenServer.cast({ payload: { pins: Schema.Redacted(Schema.Record(Schema.String, Schema.Int)) } }),
    Enter: DgenServer.cast({ payload: { session: Throwing } })
  }
}) {}

const Api = HttpApi.make("secrets").add(DgenProxy.toHttpApiGroup("vaults", Vault, {
  messages: ["Quote", "Throw", "Count", "Enter"],
  tuid: { schema: Schema.String, toTuid: (name) => [name] },
  authorization: "public",
  fromRequest: { session: () => Redacted.make(SECRET) }
}))

const Routes = HttpApiBuilder.layer(Api).pipe(
  Layer.provide(DgenProxyServer.layerHttpApi(Api, "vaults", Vault)),
  Layer.provide([HttpServer.layerServices, Layer.provide(Tenant.layer(["secrets"]), MemoryBackend.layer)])
)

const post = Effect.fnUntraced(function*(path: string, payload: object) {
  const app = yield* HttpRouter.toHttpEffect(Routes)
  const handle = HttpEffect.toWebHandlerWith<Scope.Scope, never>(yield* Effect.context<Scope.Scope>())(app as never)
  const init = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(payload) }
  return yield* Effect.promise(async () => (await handle(new Request(`https://shop.example/${path}/a`, init))).text())
})

const REQUESTS = {
  "a check quotes it": ["quote", { name: "Ada", pin: SECRET }, `"field":"pin"`],
  "another field is invalid": ["quote", { name: "", pin: SECRET }, "at least 1"],
  "a check throws": ["throw", { pin: SECRET }, "redacted fields"],
  "it is the key of an invalid entry": ["count", { pins: { [SECRET]: "" } }, `"field":"pins"`],
  "the check of a fromRequest field throws": ["enter", {}, "fromRequest.session"]
} as const

for (const [kind, [path, payload, explanation]] of Object.entries(REQUESTS)) {
  itVirtual(`the secret of a request stays hidden if ${kind}`, () =>
    Effect.gen(function*() {
      const logs = captureLogs()
      const shown = [yield* Effect.provide(post(path, payload), logs.layer), ...logs.lines].join()
      assert.notInclude(shown, SECRET)
      assert.include(shown, explanation)
    }))
}
