// Reads the public modules with TypeDoc, which resolves exports, inheritance and docstrings.
import { join, posix, sep } from "node:path"
import { Application, Converter, ReflectionKind, TSConfigReader } from "typedoc"
import ts from "typescript"
import { manifest, read, root } from "../project.mjs"

/** TypeDoc ignores the docstring at the top of a file unless it has a `@module` tag. */
const moduleDocstring = (file) => {
  const text = /^\/\*\*\n([\s\S]*?)\n \*\//.exec(read(file))[1].replace(/^ \* ?/gm, "")
  return { description: text.split(/^@(?:since|stability) /m)[0], stability: /^@stability (.+)/m.exec(text)?.[1] }
}

/** Returns the modules that the barrel of each entry point of the package exports. */
const findModules = () =>
  Object.entries(manifest.exports).flatMap(([path, conditions]) => {
    const barrel = conditions?.["effect-dgen-source"]
    if (!barrel?.endsWith("/index.ts")) return []
    return [...read(barrel).matchAll(/^export \* as (\w+) from "(.+)"/gm)].map(([, name, file]) => ({
      name,
      entryPoint: posix.join(manifest.name, path),
      route: posix.join("api", path, name),
      file: posix.join(posix.dirname(barrel), file),
      ...moduleDocstring(posix.join(posix.dirname(barrel), file))
    }))
  })

/** Returns the modules with their reflections, the type checker, and the syntax nodes that declare a reflection. */
export const readModules = async () => {
  const modules = findModules()
  const pathOf = ({ file }) => join(root, file).replaceAll(sep, "/")
  const application = await Application.bootstrapWithPlugins({
    entryPoints: modules.map(pathOf),
    tsconfig: join(root, "tsconfig.build.json"),
    // Adds the types that a public signature names but no module exports, such as the type of `Admin.indexes`.
    plugin: ["typedoc-plugin-missing-exports"],
    excludeExternals: true,
    excludeInternal: true,
    disableSources: true,
    skipErrorChecking: true,
    categorizeByGroup: false,
    readme: "none",
    sort: ["source-order"],
    logLevel: "Error"
  }, [new TSConfigReader()])
  const nodes = new Map()
  let checker
  application.converter.on(Converter.EVENT_CREATE_DECLARATION, (context, reflection) => {
    checker = context.checker
    // A type and a constant with the same name share a symbol.
    const isType = reflection.kindOf([ReflectionKind.Interface, ReflectionKind.TypeAlias])
    const declarations = context.getSymbolFromReflection(reflection)?.declarations ?? []
    const isTypeNode = (node) => ts.isInterfaceDeclaration(node) || ts.isTypeAliasDeclaration(node)
    nodes.set(reflection, declarations.filter((node) => isTypeNode(node) === isType))
  })
  const project = await application.convert()
  if (project === undefined) throw new Error("TypeDoc could not read the sources.")
  const reflectionOf = (module) =>
    project.children.find((child) => child.name === posix.relative("src", module.file).replace(/\.ts$/, ""))
  return {
    modules: modules.map((module) => ({ ...module, reflection: reflectionOf(module) })),
    checker,
    nodesOf: (reflection) => nodes.get(reflection) ?? [],
    unexported: [...nodes.keys()].filter(isUnexported)
  }
}

const isUnexported = (reflection) => reflection.parent?.name === "<internal>"

/** Returns the exports of a module. A re-export of another module's declaration resolves to that declaration. */
export const exportsOf = (module) => {
  const entries = module.reflection.children.filter((child) => child.name !== "<internal>").map((child) => ({
    name: child.name,
    reflection: child.kindOf(ReflectionKind.Reference) ? child.getTargetReflectionDeep() : child
  }))
  // A type and a constant with the same name can share one docstring.
  const isDocumented = (name) => entries.some((entry) => entry.name === name && commentOf(entry.reflection))
  return entries.filter(({ name, reflection }) => commentOf(reflection) || !isDocumented(name))
}

export const categoryOf = (reflection) =>
  reflection.parent.categories?.find(({ children }) => children.includes(reflection))?.title.toLowerCase() ?? "other"

export const commentOf = (reflection) =>
  reflection.comment ?? reflection.getSignature?.comment ??
    (reflection.signatures ?? reflection.type?.declaration?.signatures)?.[0]?.comment

/** Members whose name is not an identifier exist only for the compiler. */
const isListed = (member) => /^\w+$/.test(member.name) && !member.kindOf(ReflectionKind.Constructor)

const membersOfType = (type) => {
  if (type?.type === "reflection") return type.declaration.children ?? []
  if (type?.type === "intersection") return type.types.flatMap(membersOfType)
  return type?.reflection !== undefined && isUnexported(type.reflection) ? membersOf(type.reflection) : []
}

/** Returns the members of an interface or an object of operations, or the documented members of a class. */
export const membersOf = (reflection) => {
  if (reflection.kindOf(ReflectionKind.Interface)) return (reflection.children ?? []).filter(isListed)
  if (reflection.kindOf(ReflectionKind.Variable)) return membersOfType(reflection.type)
  if (!reflection.kindOf(ReflectionKind.Class)) return []
  return (reflection.children ?? []).filter((child) => isListed(child) && !child.flags.isInherited && commentOf(child))
}
