/** The public types of `DgenTest`. */
import type { Effect, Layer } from "effect"
import type { Backend, BackendError, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { describe, expect, it } from "tstyche"

type Provided = Tenant.Tenant | Backend.Backend

declare const backend: Layer.Layer<Backend.Backend, "failure", "requirement">

describe("DgenTest", () => {
  it("the test layer requires nothing, unless its backend does", () => {
    expect(DgenTest.layer()).type.toBe<Layer.Layer<Provided, BackendError.BackendError>>()
    expect(DgenTest.layer({ backend }))
      .type.toBe<Layer.Layer<Provided, BackendError.BackendError | "failure", "requirement">>()
  })

  it("awaitIdle requires a tenant and fails only with NotIdle", () => {
    expect(DgenTest.awaitIdle({ advance: "1 minute" })).type.toBe<
      Effect.Effect<void, DgenTest.NotIdle, Tenant.Tenant>
    >()
  })
})
