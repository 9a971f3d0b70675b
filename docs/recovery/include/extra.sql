-- Runs the file named by the variable "extra", unless it's "none", in the current transaction.

call undone.require_value('extra', :'extra', 'set it to the name of your SQL file, or to "none"');
select :'extra' <> 'none' as has_extra \gset
\if :has_extra
  \i :extra
\endif
