/** Switches a fast path off by changing the library's source as Node loads it, so that the library needs no option. */
import { registerHooks } from "node:module"
import type { Participant } from "../support/load.ts"

export interface Patch {
  /** Relative to `src/internal`. */
  readonly file: string
  readonly replacements: Record<string, string>
}

const urlOf = ({ file }: Patch): URL => new URL(`../../src/internal/${file}`, import.meta.url)

/** Throws if the source no longer contains a text exactly once. */
export const applyPatch = ({ file, replacements }: Patch, source: string): string =>
  Object.entries(replacements).reduce((patched, [text, replacement]) => {
    const parts = patched.split(text)
    if (parts.length !== 2) throw new Error(`${file} must contain "${text}" once. Update bench/fastPaths/benchmark.ts`)
    return parts.join(replacement)
  }, source)

/** Starts the participant of `module` on the patched library. */
export const start = async (settings: { readonly module: string; readonly patch: Patch }): Promise<Participant> => {
  const { module, patch } = settings
  let isPatched = false
  registerHooks({
    load: (url, context, nextLoad) => {
      const loaded = nextLoad(url, context)
      if (url !== urlOf(patch).href) return loaded
      isPatched = true
      return { ...loaded, source: applyPatch(patch, String(loaded.source)) }
    }
  })
  const participant = await (await import(module)).start(settings)
  if (!isPatched) throw new Error(`${patch.file} was not loaded, so the fast path is still on`)
  return participant
}
