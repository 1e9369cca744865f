import { Layer } from "effect"
import { DgenPersistence, type Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { describe, expect, it } from "tstyche"

type OnTenant<Service> = Layer.Layer<Service, never, Tenant.Tenant>

describe("DgenPersistence", () => {
  it("the layer provides Effect's store, requires only a tenant and cannot fail", () => {
    expect(DgenPersistence.layerPersistedQueue).type.toBe<OnTenant<PersistedQueue.PersistedQueueStore>>()
  })

  it("the layer satisfies the requirement of Effect's layer", () => {
    expect(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)).type.toBe<
      OnTenant<PersistedQueue.PersistedQueueFactory>
    >()
  })
})
