/** Lets the library of another checkout take turns with this one, in the same benchmark. */
import * as fs from "node:fs"
import * as path from "node:path"
import { type Contender, EFFECT_DGEN } from "./benchmark.ts"

/** Adds a contender after effect-dgen that differs only in its library. Throws if `folder` is not a checkout. */
export const addCheckout = (contenders: ReadonlyArray<Contender>, folder: string): Array<Contender> => {
  if (!["src/index.ts", "node_modules/effect"].every((part) => fs.existsSync(path.join(folder, part)))) {
    throw new Error("--beside must be the folder of a checkout whose packages are installed")
  }
  const redirect = `${import.meta.resolve("./redirect.ts")}?${new URLSearchParams({ folder: path.resolve(folder) })}`
  const NODE_OPTIONS = `${process.env.NODE_OPTIONS ?? ""} --import=${redirect}`
  const inCheckout = ({ start, title }: Contender): Contender => ({
    id: "beside",
    title: `${title} in ${path.basename(path.resolve(folder))}`,
    start: (environment, processes) =>
      start({ ...environment, variables: { ...environment.variables, NODE_OPTIONS } }, processes)
  })
  return contenders.flatMap((contender) =>
    contender.id === EFFECT_DGEN.id ? [contender, inCheckout(contender)] : [contender]
  )
}
