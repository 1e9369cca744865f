/** Tests that the OpenAPI document is valid and describes the responses of the endpoints. */
import { assert, describe, layer } from "@effect/vitest"
import { Validator } from "@seriousme/openapi-schema-validator"
import { Effect } from "effect"
import { post } from "./requests.ts"
import { layerTestServer } from "./support.ts"

layer(layerTestServer(), { excludeTestServices: true })("the OpenAPI document", (it) => {
  describe("proxied endpoints", () => {
    it.effect("the OpenAPI document is valid", () =>
      Effect.gen(function*() {
        const { body } = yield* post("/openapi.json", { method: "GET" })
        const { errors, valid } = yield* Effect.promise(() => new Validator().validate(body))
        assert.isTrue(valid, JSON.stringify(errors))
      }))
    it.effect("the OpenAPI document lists exactly the exposed messages, with their statuses", () =>
      Effect.gen(function*() {
        const { body } = yield* post("/openapi.json", { method: "GET" })
        const accounts = Object.keys(body.paths).filter((path) => path.startsWith("/accounts/"))
        const exposed = ["put", "notes", "withdraw", "freeze", "echo", "crash", "badreply", "stop", "wait", "wipe"]
        assert.deepStrictEqual(accounts, exposed.map((tag) => `/accounts/${tag}/{tuid}`))
        const statuses = (path: string) => Object.keys(body.paths[path].post.responses)
        assert.deepStrictEqual(statuses("/accounts/put/{tuid}"), [
          "202",
          "400",
          "401",
          "403",
          "408",
          "413",
          "429",
          "500",
          "503"
        ])
        assert.deepStrictEqual(statuses("/accounts/freeze/{tuid}").slice(0, 2), ["204", "400"])
        const { post: withdraw } = body.paths["/accounts/withdraw/{tuid}"]
        const all = [
          "200",
          "400",
          "401",
          "402",
          "403",
          "408",
          "409",
          "410",
          "413",
          "422",
          "429",
          "500",
          "503",
          "504"
        ]
        assert.deepStrictEqual(Object.keys(withdraw.responses), all)
        assert.property(withdraw.responses["429"].headers, "Retry-After")
        assert.include(withdraw.responses["400"].description, "The payload does not match its schema.")
        assert.deepStrictEqual(withdraw.security, [{ bearer: [] }])
        assert.deepStrictEqual(withdraw.parameters.map((each: { readonly name: string }) => each.name), [
          "tuid",
          "idempotency-key"
        ])
        assert.deepStrictEqual(withdraw.requestBody.content["application/json"].schema.required, ["amount"])
      }))
    it.effect("the OpenAPI document omits Idempotency-Key for a group that does not read it", () =>
      Effect.gen(function*() {
        const { body } = yield* post("/openapi.json", { method: "GET" })
        const { parameters, security } = body.paths["/quick/echo/{tuid}"].post
        assert.deepStrictEqual(
          [parameters.map((each: { readonly name: string }) => each.name), security],
          [["tuid"], []]
        )
      }))
  })
})
