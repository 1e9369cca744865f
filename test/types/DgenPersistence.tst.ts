import { Layer } from "effect"
import { DgenPersistence, type Tenant } from "effect-dgen"
import { type KeyValueStore, PersistedQueue, Persistence, RateLimiter } from "effect/persistence"
import { describe, expect, it } from "tstyche"

type OnTenant<Service> = Layer.Layer<Service, never, Tenant.Tenant>

describe("DgenPersistence", () => {
  it("each layer provides one of Effect's stores, requires only a tenant and cannot fail", () => {
    expect(DgenPersistence.layerPersistedQueue).type.toBe<OnTenant<PersistedQueue.PersistedQueueStore>>()
    expect(DgenPersistence.layerKeyValueStore).type.toBe<OnTenant<KeyValueStore.KeyValueStore>>()
    expect(DgenPersistence.layerBackingPersistence).type.toBe<OnTenant<Persistence.BackingPersistence>>()
    expect(DgenPersistence.layerRateLimiter).type.toBe<OnTenant<RateLimiter.RateLimiterStore>>()
  })

  it("the layers satisfy the requirements of Effect's layers", () => {
    expect(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)).type.toBe<
      OnTenant<PersistedQueue.PersistedQueueFactory>
    >()
    expect(Layer.provide(Persistence.layer, DgenPersistence.layerBackingPersistence)).type.toBe<
      OnTenant<Persistence.Persistence>
    >()
    expect(Layer.provide(RateLimiter.layer, DgenPersistence.layerRateLimiter)).type.toBe<
      OnTenant<RateLimiter.RateLimiter>
    >()
  })
})
