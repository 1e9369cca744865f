/** A measured process of `bench/workflows/main.ts`: Effect's workflow API on this library's engine. */
import { Layer } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { backendOf } from "../support/library.ts"
import type { Participant, Role } from "../support/load.ts"
import { startEngine } from "./effectWorkflow.ts"

export const start = ({ hosts, store, tenant }: Role): Promise<Participant> =>
  startEngine(DgenWorkflow.layer().pipe(Layer.provide(Tenant.layer([tenant])), Layer.provide(backendOf(store))), hosts)
