/** The table of all queries and mutations. */
import * as Effect from "effect/Effect"
import { OPERATIONS } from "../admin/operations.ts"
import type { RequestError } from "./api/authorization.ts"
import { badRequest, type Plan } from "./api/endpoint.ts"
import { toEndpoints } from "./api/operations.ts"
import { endpoints as activity } from "./pages/activity.ts"
import { endpoints as overview } from "./pages/overview.ts"
import { endpoints as server } from "./pages/server.ts"
import { endpoints as servers } from "./pages/servers.ts"
import { endpoints as state } from "./pages/state.ts"

const ENDPOINTS = [
  ...OPERATIONS.flatMap(toEndpoints),
  ...activity,
  ...overview,
  ...server,
  ...servers,
  ...state
]

export const QUERIES = ENDPOINTS.filter((endpoint) => endpoint._tag === "Query")

const MUTATIONS = ENDPOINTS.filter((endpoint) => endpoint._tag === "Mutation")

/** Parses the body of a mutation. */
export const parseMutation = (body: unknown): Effect.Effect<Plan<string>, RequestError> => {
  for (const { parse } of MUTATIONS) {
    const plan = parse(body)
    if (plan !== undefined) return plan
  }
  return Effect.fail(badRequest("The body is not a valid operation."))
}
