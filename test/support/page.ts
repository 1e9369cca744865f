/** Builds the dashboard page before the tests, so that a fresh clone needs no separate build step. */
import { build } from "../../scripts/dashboard.mjs"

export const setup = async (): Promise<void> => {
  await build()
}
