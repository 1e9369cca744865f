// Adjusts the pages that TypeDoc's Markdown plugin writes.
import { relative, sep } from "node:path"
import { ReflectionKind } from "typedoc"
import { MarkdownTheme, MemberRouter } from "typedoc-plugin-markdown"
import { repositoryUrl, root } from "./project.mjs"

const isSupporting = (reflection) => reflection.parent?.name === "Supporting types"

/** Returns the members of an object type that is written in place. */
const inlineMembers = (type) => type?.types?.flatMap(inlineMembers) ?? type?.declaration?.children ?? []

/** Returns the members of the supporting interfaces that a type combines, such as the methods of a definition. */
const combinedMembers = (type) => {
  if (type?.type === "intersection") return type.types.flatMap(combinedMembers)
  if (type?.reflection === undefined || !isSupporting(type.reflection)) return []
  return type.reflection.children ?? type.typeArguments?.flatMap(combinedMembers) ?? []
}

/** Names a type of Effect with its module, because `Input` alone does not say that it is a duration. */
const qualifiedName = ({ name, symbolId }) => {
  if (symbolId?.packageName !== "effect" || name.includes(".")) return name
  const module = /(\w+)(?:\.d)?\.ts$/.exec(symbolId.packagePath)[1]
  return `${module}.${name}`
}

const titleOf = (model) => {
  const name = isSupporting(model) ? model.name : model.getFriendlyFullName().replace(/^\w+\//, "")
  // An interface has no signature that would show its type parameters.
  const parameters = model.kindOf(ReflectionKind.Interface) ? model.typeParameters ?? [] : []
  return parameters.length === 0 ? name : `${name}\\<${parameters.map(({ name }) => name).join(", ")}\\>`
}

const sourceLink = ({ fullFileName, line }) =>
  `[Source](${repositoryUrl}/blob/main/${relative(root, fullFileName).replaceAll(sep, "/")}#L${line})`

/** Shows all members of an export on its page, and leaves out the sections that repeat a signature. */
export class CompactTheme extends MarkdownTheme {
  getRenderContext(page) {
    const context = super.getRenderContext(page)
    const { declaration, declarationTitle, hierarchy, referenceType, typeDeclarationList } = context.partials
    Object.assign(context.partials, {
      pageTitle: () => titleOf(page.model),
      sources: () => "",
      footer: () => page.model.sources === undefined ? "" : sourceLink(page.model.sources[0]),
      referenceType: (type) => referenceType(Object.assign(type, { name: qualifiedName(type) })),
      hierarchy: (model, options) => {
        // The members of a service are a type argument of its base class.
        const members = page.model.extendedTypes?.[0].typeArguments?.flatMap(inlineMembers) ?? []
        if (page.model.kindOf(ReflectionKind.Class) && members.length > 0) {
          return typeDeclarationList(members, { headingLevel: 1 })
        }
        return page.model.children?.length > 0 ? "" : hierarchy(model, options)
      },
      inheritance: () => "",
      declaration: (model, options) => {
        const members = model === page.model ? combinedMembers(model.type) : []
        members.sort((a, b) => a.name.localeCompare(b.name))
        return `${declaration(model, options)}\n\n${typeDeclarationList(members, { headingLevel: 1 })}`
      },
      declarationTitle: (model) =>
        model.kindOf(ReflectionKind.Variable) && model.type.declaration?.children ? "" : declarationTitle(model),
      // In place of the return type, list the fields of the options and of the result that have docstrings.
      signatureReturns: (model, { headingLevel }) => {
        const fields = [...model.parameters ?? [], model].flatMap(({ type }) => inlineMembers(type))
        return typeDeclarationList(fields.filter((field) => field.hasComment()), { headingLevel: headingLevel - 1 })
      }
    })
    return context
  }
}

/** VitePress would take the page of an export named `index` or `Index` for the page of its folder. */
export class ExportRouter extends MemberRouter {
  getIdealBaseName(reflection) {
    const name = super.getIdealBaseName(reflection)
    return reflection.name.toLowerCase() === "index" ? `${name}_` : name
  }
}
